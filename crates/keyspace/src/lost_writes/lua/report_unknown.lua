-- Continues the last statement of run_steps.lua, on a node that has loaded a snapshot since the fork.
--
-- ARGV[5], ARGV[6]  the session and the sequence number, in the first step
or redis.error_reply('CONFLICT ONCE ' .. ARGV[5] .. ' ' .. ARGV[6]
  .. ' was applied, but this node does not know whether its client has retried it')

-- Repeats the net change of the queue KEYS[1] below cluster version 8, which lacks RESTORE … MERGE.
--
-- KEYS[2]    the set of skipped additions, if a command has an addition
-- ARGV[1]    the SHA-1 of the old payload
-- ARGV[2]    the new payload
-- ARGV[3..]  commands, each after the number of its words and its addition or nothing
if redis.sha1hex(redis.call('DUMP', KEYS[1]) or '') == ARGV[1] then
  return redis.call('RESTORE', KEYS[1], 0, ARGV[2], 'REPLACE')
end

-- The target has changed the queue, so the commands approximate a merge.
local at, failure = 3
while ARGV[at] do
  local last = at + ARGV[at] + 1
  local reply = ARGV[at + 1] ~= '' and redis.call('SISMEMBER', KEYS[2], ARGV[at + 1]) == 1
    or redis.pcall(unpack(ARGV, at + 2, last))
  if type(reply) == 'table' and reply.err then failure = reply end
  at = last + 1
end
return failure

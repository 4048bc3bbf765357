-- A condition: the target has neither completed a job of the queue KEYS[1] nor made a further attempt.
-- Follows stream_prelude.lua. It must end with an expression, to which consumed.rs appends ` or 0`.
--
-- ARGV[1]  the UID or the ID of the job
-- ARGV[2]  its number of attempts
-- ARGV[3]  its due time, or nothing
-- ARGV[4]  its ID
local job = redis.pcall('QINFO', KEYS[1], 'ID', ARGV[1])
return job
  and field(job, 'id') == ARGV[4]
  and field(job, 'tries') == tonumber(ARGV[2])
  and field(job, 'state') ~= 'done'
  and (ARGV[3] == '' or field(job, 'due-ms') == tonumber(ARGV[3]))

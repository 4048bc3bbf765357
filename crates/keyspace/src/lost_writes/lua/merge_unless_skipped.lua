-- Merges the net change into the queue KEYS[1], without the jobs whose writes were skipped.
--
-- KEYS[2]    the set of skipped additions
-- ARGV[1]    the new payload
-- ARGV[2]    the old payload
-- ARGV[3]    the numbers of the cancelled jobs
-- ARGV[4..]  pairs of an addition and the number of its job
local jobs = {}
for i = 4, #ARGV, 2 do
  if redis.call('SISMEMBER', KEYS[2], ARGV[i]) == 1 then jobs[#jobs + 1] = ARGV[i + 1] end
end
return redis.call('RESTORE', KEYS[1], 0, ARGV[1], 'MERGE', ARGV[2],
  'CANCELLED', ARGV[3], 'EXCEPT', table.concat(jobs, ','))

-- A condition: the client has not retried its ONCE request at the target.
--
-- ARGV  the arguments of ONCERESTORE
local reply = redis.pcall('ONCERESTORE', unpack(ARGV))
-- A retry skips the write silently, and a lack of memory with its error. Any other error counts as a new
-- request: a target below cluster version 8 lacks the command, and `Keyspace::plan_replay` decides there.
return (reply == 0 or type(reply) == 'table' and reply.err:find('^OOM')) and reply or true

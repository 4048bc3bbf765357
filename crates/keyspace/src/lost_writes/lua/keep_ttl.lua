-- Executes a command on KEYS[1] so that it does not bring back a key that has expired.
--
-- ARGV[1]    the expiry time that the key gets if the command creates it
-- ARGV[2..]  the command
if redis.call('EXISTS', KEYS[1]) == 1 then return redis.call(unpack(ARGV, 2)) end

redis.pcall(unpack(ARGV, 2))
redis.call('PEXPIREAT', KEYS[1], ARGV[1])

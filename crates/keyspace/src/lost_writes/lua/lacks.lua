-- A condition: a command on KEYS[1] returns 0.
--
-- ARGV  the command without its key
return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2)) == 0

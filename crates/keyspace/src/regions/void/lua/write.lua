-- Changes a part of a key. Follows part_begin.lua.
--
-- ARGV[4..]  the command without its key
redis.call(ARGV[4], KEYS[1], unpack(ARGV, 5))

-- Makes an entry pending. Follows stream_prelude.lua.
--
-- ARGV[1]    the old position of the group, or nothing if the entry was pending already
-- ARGV[2..]  the arguments of XCLAIM

-- A group that has moved may have acknowledged the entry, so it only updates one that is pending.
if position(ARGV[2]) == ARGV[1] then ARGV[#ARGV + 1] = 'FORCE' end
redis.pcall('XCLAIM', KEYS[1], unpack(ARGV, 2))

-- A condition: a command finds something in KEYS[1]. Follows expired.lua.
--
-- ARGV[2..]  the command without its key
local found = redis.pcall(ARGV[2], KEYS[1], unpack(ARGV, 3))
-- LPOS returns a position, which may be 0.
return expired or type(found) == 'number' and (found > 0 or ARGV[2] == 'LPOS')

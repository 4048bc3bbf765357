-- A condition: KEYS[1] is the same string, or is missing after its expiry time. Follows expired.lua.
--
-- ARGV[2]  the SHA-1 of the string
local text = redis.pcall('GET', KEYS[1])
if type(text) == 'string' then return redis.sha1hex(text) == ARGV[2] end
return expired and not text

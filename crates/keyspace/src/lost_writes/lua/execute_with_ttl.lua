-- Executes a command on a JSON document or a filter, unless it has expired. Follows execute.lua.
--
-- ARGV[1]    the expiry time or 0, which only a new key gets
-- ARGV[2..]  the command without its key
local now, expires = redis.call('TIME'), ARGV[1] ~= '0' and redis.call('EXISTS', KEYS[1]) == 0
if expires and now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1]) then return end

local failure = execute(unpack(ARGV, 2))
if expires then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end
return failure

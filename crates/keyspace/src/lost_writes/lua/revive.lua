-- Restores KEYS[1] if it has expired. An existing key stays, because RESTORE then fails.
--
-- ARGV[1]    its old expiry time. A key that is missing before that time was deleted by a client.
-- ARGV[2..]  the arguments of RESTORE
local now = redis.call('TIME')
if now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1]) then
  redis.pcall('RESTORE', KEYS[1], unpack(ARGV, 2))
end

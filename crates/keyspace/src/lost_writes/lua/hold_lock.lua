-- Keeps the lock KEYS[1] held for the time that its holder was promised, up to a day, unless another client
-- has it.
--
-- ARGV[1]  the token of the holder
-- ARGV[2]  the expiry time
local now = redis.call('TIME')
local ms = math.min(ARGV[2] - now[1] * 1000 - math.floor(now[2] / 1000), 86400000)

-- If the token is not valid here, the lock gets one that no client knows.
if ms > 0 and redis.pcall('EXTEND', KEYS[1], ARGV[1], ms) ~= 1 then redis.call('LOCK', KEYS[1], ms) end

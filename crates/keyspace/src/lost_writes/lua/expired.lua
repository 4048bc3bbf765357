-- Begins a condition that also holds if what it looks for has expired since. Defines `expired`.
--
-- ARGV[1]  the expiry time, or 0
local now = redis.call('TIME')
local expired = ARGV[1] ~= '0' and now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1])

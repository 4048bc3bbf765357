-- Repeats LSET. Follows on_key.lua.
--
-- ARGV[2]  the index
-- ARGV[3]  the new element
-- ARGV[4]  the old element
if has_expired then return end

-- The target may have shifted the list. The old element must be at the index, or occur once.
local found = redis.call('LINDEX', KEYS[1], ARGV[2]) == ARGV[4] and {ARGV[2]}
  or redis.call('LPOS', KEYS[1], ARGV[4], 'COUNT', 2)
if #found ~= 1 then return redis.error_reply('CONFLICT the element of an LSET has moved or is gone') end

redis.call('LSET', KEYS[1], found[1], ARGV[3])

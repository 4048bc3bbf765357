-- Marks the record, and returns the mark. Every renewal erases it, also that of a released binary. So a mark
-- that stays for a whole lease proves that the lease has ended. Returns the claim instead, if there is one.
--
-- KEYS[1]  the record
-- ARGV[3]  a text that no other request has
local mark, count = unpack(redis.call('HMGET', KEYS[1], 'claimed-by', 'marks'))
if mark and mark ~= '' then return mark end

-- No mark may recur. The count tells the copies of one request apart, and the text outlasts a loss of the
-- record. No name of a region has a question mark.
count = (tonumber(count) or 0) + 1
mark = '?' .. count .. ' ' .. ARGV[3]
redis.call('HSET', KEYS[1], 'claimed-by', mark, 'marks', count)
return mark

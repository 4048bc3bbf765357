-- Returns the term of the last leader that has renewed the lease here, or -1 if the node was removed.
--
-- KEYS[1]  the record
-- ARGV[1]  the timeline
-- ARGV[3]  the node
local term, removed = unpack(redis.call('HMGET', KEYS[1], 'term', 'removed:' .. ARGV[3]))

-- `claim.lua` has the same condition.
if removed and tonumber(ARGV[1]) <= tonumber(removed:match('^on (%d+)') or ARGV[1]) then return -1 end
return tonumber(term) or 0

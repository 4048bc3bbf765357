-- Returns the timeline and the index of the last entry that both regions have stored.
--
-- KEYS[1]  the record
local timeline, index = unpack(redis.call('HMGET', KEYS[1], 'stored-on', 'stored'))
return (timeline or '0') .. ' ' .. (index or '0')

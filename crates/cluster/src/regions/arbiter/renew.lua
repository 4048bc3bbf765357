-- Renews the lease of the primary region. Returns 0, or the term of the other region's claim, or -1 if
-- there is no record. It erases the mark of `watch.lua`. Only released binaries read the key of the lease.
--
-- KEYS     the record and the lease
-- ARGV[1]  the timeline
-- ARGV[2]  the region
-- ARGV[3]  the lag of the standby
-- ARGV[4]  the term of a claim whose takeover has failed
-- ARGV[5]  the TTL of the lease
-- ARGV[6]  an index that both regions have stored, or 0
-- ARGV[7]  the term of the leader
-- ARGV[8]  1 if the leader knows from the standby that it has not taken over
local timeline, region, term = unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by', 'term'))

-- This arbiter may replace one that has granted a takeover.
if not timeline and ARGV[8] ~= '1' then return -1 end
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] and timeline ~= ARGV[4] then
  return tonumber(timeline)
end

redis.call('HSET', KEYS[1], 'timeline', ARGV[1], 'claimed-by', '', 'lag', ARGV[3])
if tonumber(ARGV[7]) > (tonumber(term) or 0) then redis.call('HSET', KEYS[1], 'term', ARGV[7]) end

-- The index 0 replaces only an index of an earlier timeline.
local stored_on = redis.call('HMGET', KEYS[1], 'stored-on')[1]
if ARGV[6] ~= '0' or (stored_on and tonumber(stored_on) < tonumber(ARGV[1])) then
  redis.call('HSET', KEYS[1], 'stored-on', ARGV[1], 'stored', ARGV[6])
end

redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[5])
return 0

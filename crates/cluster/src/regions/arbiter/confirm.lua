-- Returns 0, or why the region may not act as the primary.
--
-- KEYS[1]  the record
-- ARGV[1]  the timeline
-- ARGV[2]  the region
-- ARGV[3]  optionally, a node to record as removed
local timeline, region = unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by'))
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] then
  return 'the arbiter knows of a later takeover, so this region is no longer the primary'
end

-- This arbiter may replace one that has granted a takeover. The client recognizes this text.
if ARGV[3] and not timeline then return 'the arbiter has no record of this cluster' end

-- A removal gives up the entries of that node, which a restored primary region may lack. They may be of a
-- later timeline that the node has lost.
if ARGV[3] then redis.call('HSET', KEYS[1], 'removed:' .. ARGV[3], 'on ' .. ARGV[1], 'stored', '0') end
if ARGV[3] and timeline == ARGV[1] then redis.call('HSET', KEYS[1], 'stored-on', timeline) end
return 0

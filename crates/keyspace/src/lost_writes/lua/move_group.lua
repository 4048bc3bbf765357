-- Moves a consumer group that has not moved at the target. Follows stream_prelude.lua.
--
-- ARGV[1]  the group
-- ARGV[2]  its old position
-- ARGV[3]  the last ID of the stream on the lost timeline
-- ARGV[4]  the position for a stream with other entries, which the group must not skip
-- ARGV[5]  the new position
-- ARGV[6]  the number of entries read
if position(ARGV[1]) ~= ARGV[2] then return end

if last() == ARGV[3] then
  redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[5], 'ENTRIESREAD', ARGV[6])
else
  redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[4])
end

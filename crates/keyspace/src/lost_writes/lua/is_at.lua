-- A condition: a consumer group of the stream KEYS[1] has not moved. Follows stream_prelude.lua.
--
-- ARGV[1]  the group
-- ARGV[2]  its position
-- ARGV[3]  optionally, an entry that must exist
return position(ARGV[1]) == ARGV[2]
  and (not ARGV[3] or #redis.call('XRANGE', KEYS[1], ARGV[3], ARGV[3]) > 0)

-- Creates a key that has expired in the target. Follows on_key.lua.
--
-- ARGV[2]  the new expiry time, or 0
-- ARGV[3]  the DUMP payload
if has_expired then redis.call('RESTORE', KEYS[1], ARGV[2], ARGV[3], 'ABSTTL') end

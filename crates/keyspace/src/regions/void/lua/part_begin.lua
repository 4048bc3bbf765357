-- Precedes the change of a part of a key, which may set `failure`. Follows on_key.lua.
--
-- ARGV[2]  the expiry time or 0, which only a new key gets (R167)
-- ARGV[3]  1 if the key had its TTL before the void writes, so that the target may have extended it
if has_expired then return end

local failure

-- The key of the void write has expired, so one with a TTL is a newer one.
if ARGV[3] == '0' and is_past(ARGV[2]) and redis.call('PTTL', KEYS[1]) > 0 then
  return conflict(' is newer')
end

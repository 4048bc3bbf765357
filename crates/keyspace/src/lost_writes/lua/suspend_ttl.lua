-- Keeps KEYS[1] from expiring during the replay, unless the target has extended or removed its TTL.
--
-- ARGV[1]  the latest expiry time that is replaced
-- ARGV[2]  SUSPENDED_MS
-- ARGV[3]  the old expiry time, or 0
local ms = redis.call('PEXPIRETIME', KEYS[1])
if ms <= tonumber(ARGV[1]) and (ms > 0 or ARGV[3] == '0') then
  -- One millisecond more tells resume_ttl.lua that the key had no TTL.
  redis.call('PEXPIREAT', KEYS[1], ARGV[2] + (ms < 0 and 1 or 0))
end

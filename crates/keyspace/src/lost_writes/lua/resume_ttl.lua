-- Gives KEYS[1] its final TTL if it is suspended. Any other key stays as it is, so the script is idempotent.
--
-- ARGV[1]  SUSPENDED_MS
-- ARGV[2]  the expiry time, or 0, for a key that had a TTL before its suspension
-- ARGV[3]  the expiry time, or 0, for a key that had none
local ms = ({ARGV[2], ARGV[3]})[redis.call('PEXPIRETIME', KEYS[1]) - ARGV[1] + 1]
if ms == '0' then
  redis.call('PERSIST', KEYS[1])
elseif ms then
  redis.call('PEXPIREAT', KEYS[1], ms)
end

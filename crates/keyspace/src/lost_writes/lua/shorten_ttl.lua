-- Takes back an expiry time that KEYS[1] has got in advance of a write that is not applied.
--
-- ARGV[1]  that expiry time, or 0. A key with another one stays as it is.
-- ARGV[2]  the expiry time before that write, or 0
if ARGV[2] ~= '0' and math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) == tonumber(ARGV[1]) then
  redis.call('PEXPIREAT', KEYS[1], ARGV[2])
end

-- Deletes a key, or writes a value that may have expired by now. Follows on_key.lua.
--
-- ARGV[2]    the time from which the command removes the key
-- ARGV[3]    the expiry time, or 0, that an existing key must have then.
-- ARGV[4..]  the command without its key

-- A key with another expiry time may be a newer lock.
if not is_new and is_past(ARGV[2])
    and math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) ~= tonumber(ARGV[3]) then
  return conflict(' would be removed, but may be newer')
end

redis.call(ARGV[4], KEYS[1], unpack(ARGV, 5))

-- Writes a member with a TTL. Follows on_member.lua.
--
-- ARGV[6]    the expiry time that the write has set
-- ARGV[7..]  the command without its key

-- An expiry time that has passed would remove the member that the target has.
if ms and is_past(ARGV[5]) and (ms > 0 or ARGV[6] ~= '0') then
  return conflict(' may have a newer member')
end

redis.call(ARGV[7], KEYS[1], unpack(ARGV, 8))
expire()

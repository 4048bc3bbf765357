-- Changes the TTL of a key. Follows on_key.lua. An expiry time of 0 means no TTL.
--
-- ARGV[1]  0, unless the file cannot restore the key
-- ARGV[2]  the new expiry time
-- ARGV[3]  the expiry time that it has replaced
-- ARGV[4]  1 if the write had a condition
-- ARGV[5]  the expiry time for a key that still has the replaced one
if has_expired and not is_past(ARGV[2]) then return conflict(' has expired') end

local is_unchanged = math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) == tonumber(ARGV[3])
if ARGV[is_unchanged and 5 or 2] == '0' then
  redis.call('PERSIST', KEYS[1])
elseif is_unchanged then
  redis.call('PEXPIREAT', KEYS[1], ARGV[5])
elseif ARGV[4] == '0' or redis.call('TYPE', KEYS[1]).ok ~= 'string' then
  -- The target has changed the TTL, so it is only extended. After a write with a condition, a string may be
  -- a newer lock, and stays as it is.
  redis.call('PEXPIREAT', KEYS[1], ARGV[2], 'GT')
end

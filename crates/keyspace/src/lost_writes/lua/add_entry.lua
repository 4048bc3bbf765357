-- Adds an entry with its ID, or with a new one after later entries. Follows stream_prelude.lua.
--
-- ARGV[1]    the expiry time or 0, which only a new stream gets
-- ARGV[2]    the number of groups that had consumed the entry
-- ARGV[3..]  the names of these groups, the ID, and the fields
local before, at = last(), ARGV[2] + 3
if type(redis.pcall('XADD', KEYS[1], unpack(ARGV, at))) == 'table' then
  redis.call('XADD', KEYS[1], '*', unpack(ARGV, at + 1))

  -- Only a group at the end can skip the entry without skipping others.
  for i = 3, at - 1 do
    if position(ARGV[i]) == before then redis.call('XGROUP', 'SETID', KEYS[1], ARGV[i], '$') end
  end
end

if not before and ARGV[1] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end

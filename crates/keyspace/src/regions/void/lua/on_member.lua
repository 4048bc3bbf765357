-- Precedes the change of a field or a member with a TTL. Follows part_begin.lua.
--
-- ARGV[4]  the member
-- ARGV[5]  its expiry time, or 0
-- ARGV[6]  an earlier expiry time, or 0

-- Calls the variant of a TTL command for the type of the key. Returns -2 if the key has no such variant.
local function on_member(name, ...)
  local letter, args = ({hash = 'H', set = 'S', zset = 'Z'})[redis.call('TYPE', KEYS[1]).ok], {...}
  for _, word in ipairs({letter == 'H' and 'FIELDS' or 'MEMBERS', 1, ARGV[4]}) do args[#args + 1] = word end
  return letter and redis.call(letter .. name, KEYS[1], unpack(args))[1] or -2
end

-- Gives the member its expiry time, with these options.
local function expire(...)
  if ARGV[5] == '0' then on_member('PERSIST') else on_member('PEXPIREAT', ARGV[5], ...) end
end

local ms, has_ended = on_member('PEXPIRETIME'), is_past(ARGV[5]) or is_past(ARGV[2])
-- The expiry time of the member in the target, 0 without one, or nil if the member is missing.
ms = ms > -2 and math.max(ms, 0) or nil

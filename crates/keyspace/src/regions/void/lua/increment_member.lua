-- Increments a member, which keeps its TTL. Follows on_member.lua.
--
-- ARGV[6]    the expiry time that the member had then. A member that had one has existed.
-- ARGV[7..]  the command without its key
if ms and ms > 0 and is_past(ARGV[5]) and ARGV[6] == '0' then return conflict(' has a newer member') end

-- The member has expired in the target before a void write could extend its TTL.
if not ms and is_past(ARGV[6]) and not has_ended then
  failure = conflict(' lacked the member, which has counted from 0')
end

redis.call(ARGV[7], KEYS[1], unpack(ARGV, 8))
if not ms then expire() end

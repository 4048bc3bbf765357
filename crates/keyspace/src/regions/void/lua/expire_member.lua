-- Changes the TTL of a member. Follows on_member.lua.
--
-- ARGV[6]  the expiry time that the write has replaced
if not ms and not has_ended then return conflict(' lacks the member') end

-- A TTL that the target has changed is not shortened.
if ms == tonumber(ARGV[6]) then expire() else expire('GT') end

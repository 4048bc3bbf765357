-- Sets the last ID of a stream and its number of added entries. Follows stream_prelude.lua.
--
-- ARGV[1], ARGV[2]  the new values
-- ARGV[3], ARGV[4]  the values of a stream that has got no newer entries
local id, count = last(), field(redis.pcall('XINFO', 'STREAM', KEYS[1]), 'entries-added')

-- IDs exceed the integers of Lua, so they are compared as text.
local function padded(text)
  return (text:gsub('%d+', function(part) return ('0'):rep(20 - #part) .. part end))
end

-- Only a stream without newer entries may get lower values.
if id == ARGV[3] and count == tonumber(ARGV[4]) then
  count = 0
elseif not id or padded(id) > padded(ARGV[1]) then
  return
end
redis.pcall('XSETID', KEYS[1], ARGV[1], 'ENTRIESADDED', count > tonumber(ARGV[2]) and count or ARGV[2])

-- Adds a stream entry with its ID, or with a new one after later entries. Follows part_begin.lua.
--
-- ARGV[4..]  the ID and the fields
if type(redis.pcall('XADD', KEYS[1], unpack(ARGV, 4))) == 'table' then
  redis.call('XADD', KEYS[1], '*', unpack(ARGV, 5))
end

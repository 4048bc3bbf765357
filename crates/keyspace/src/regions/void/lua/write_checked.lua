-- Changes a JSON document or a filter. Follows part_begin.lua, and checks.lua and execute.lua of lost_writes.
--
-- ARGV[4]    the number of the words of its checks
-- ARGV[5..]  these words, and the command without its key
if is_new and is_past(ARGV[2]) then return end
if not is_unchanged(5, 4 + ARGV[4]) then return conflict(' has newer contents') end

failure = execute(unpack(ARGV, 5 + ARGV[4]))

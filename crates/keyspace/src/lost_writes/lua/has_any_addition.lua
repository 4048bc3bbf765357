-- A condition: not all of these additions were skipped. If all were, the write is skipped without an error.
--
-- KEYS[1]  the set of skipped additions
-- ARGV     the numbers of the additions
for _, number in ipairs(ARGV) do
  if redis.call('SISMEMBER', KEYS[1], number) == 0 then return true end
end
return 0

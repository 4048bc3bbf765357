-- Removes the members of the sorted set KEYS[1] that still have the scores for which they were removed.
--
-- ARGV  pairs of a member and its score
for i = 1, #ARGV, 2 do
  if tonumber(redis.call('ZSCORE', KEYS[1], ARGV[i]) or '') == tonumber(ARGV[i + 1]) then
    redis.call('ZREM', KEYS[1], ARGV[i])
  end
end

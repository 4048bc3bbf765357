-- Takes the place of the commands for a retried request that do not fit its script.
--
-- ARGV[1]  the key that the operator must check
return redis.error_reply('CONFLICT a retried request is too large to reconcile with this key: '
  .. ARGV[1]:sub(1, 200):gsub('%c', '?'))

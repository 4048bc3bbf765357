-- Replaces the script of a request that an earlier replay has applied. The error tells the operator that the
-- other writes of the file are being applied twice.
--
-- ARGV[5], ARGV[6]  the session and the sequence number, in the first step
return redis.error_reply('CONFLICT ONCE ' .. ARGV[5] .. ' ' .. ARGV[6]
  .. ' was skipped, because an earlier replay has applied it')

-- Notes that the write of a job or a stream entry was skipped.
--
-- KEYS[1]  the set of skipped additions. It has no TTL, because an interrupted replay may resume at any time.
-- ARGV[1]  the number of the addition
redis.call('SADD', KEYS[1], ARGV[1])

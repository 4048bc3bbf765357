-- A condition: the stream KEYS[1] has the entry ARGV[1]. Otherwise the write is skipped without an error.
return #redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1]) > 0 or 0

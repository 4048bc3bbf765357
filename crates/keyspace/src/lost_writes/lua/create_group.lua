-- Creates a consumer group of the stream KEYS[1], unless the target has it.
--
-- ARGV  its name, its position, and the number of entries read
redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[1], ARGV[2], 'ENTRIESREAD', ARGV[3])

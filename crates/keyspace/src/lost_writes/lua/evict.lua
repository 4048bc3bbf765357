-- Repeats the eviction of KEYS[1], unless the target has another value.
--
-- ARGV[1]  the SHA-1 of the evicted DUMP payload
local payload = redis.pcall('DUMP', KEYS[1])
if type(payload) == 'string' and redis.sha1hex(payload) == ARGV[1] then redis.call('DEL', KEYS[1]) end

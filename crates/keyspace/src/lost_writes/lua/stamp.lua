-- Stores the expiry time and the SHA-1 of the key KEYS[2] of database ARGV[1] in the hash KEYS[1], with the current generation.
redis.call('SELECT', ARGV[1])
local expiry = redis.call('PEXPIRETIME', KEYS[2])
local payload = redis.pcall('DUMP', KEYS[2])
local sha = redis.sha1hex(type(payload) == 'string' and payload or '')

redis.call('SELECT', 0)
local generation = redis.call('HGET', KEYS[1], 'generation') or '0'
redis.call('HSET', KEYS[1], ARGV[1] .. ' ' .. KEYS[2], string.format('%.0f %s %s', expiry, sha, generation))

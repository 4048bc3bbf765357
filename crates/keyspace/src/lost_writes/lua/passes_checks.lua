-- A condition: KEYS[1] passes checks, or is missing after its expiry time.
-- Follows expired.lua and checks.lua.
--
-- ARGV[2..]  the checks
return is_unchanged(2, #ARGV) or expired and redis.call('EXISTS', KEYS[1]) == 0

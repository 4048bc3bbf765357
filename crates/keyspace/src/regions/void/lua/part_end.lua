-- Follows the change that part_begin.lua precedes.
if is_new and ARGV[2] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end
return failure

-- Follows the table `functions`. The arguments are those of ONCERESTORE, and commands.
if redis.call('ONCERESTORE', unpack(ARGV, 1, 4)) == 0 then return end

-- Each command follows its database and the number of its words. A number in place of its name selects a function.
local at, failure = 5
while ARGV[at] do
  local last, call = at + 1 + ARGV[at + 1], functions[tonumber(ARGV[at + 2]) or 0]
  redis.call('SELECT', ARGV[at])
  local is_done, reply = pcall(function()
    if call then return call({ARGV[at + 3]}, {unpack(ARGV, at + 4, last)}) end
    redis.call(unpack(ARGV, at + 2, last))
  end)
  failure = not is_done and type(reply) == 'string' and redis.error_reply(reply) or reply or failure
  at = last + 1
end
return failure

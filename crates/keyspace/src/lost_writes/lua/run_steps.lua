-- Checks the conditions of a write, and executes its effects. Follows the table `f` of functions, which
-- guard.rs builds. infer.rs decodes the same steps.
--
-- ARGV has the steps, each after the number of its words:
--
--   IF function count key… arg…    Skips the further steps unless the function returns true.
--   OR function count key… arg…    If the function returns true, the IF after it holds.
--   CALL function count key… arg…  An effect that is a script.
--   ELSE                           The further steps run only if those before it were skipped.
--   any other words                An effect that is a command.
--
-- As in a transaction, a failed step does not stop the others. The script returns the first error.
local at, failure, skips, holds = 1
while ARGV[at] do
  local verb, last, reply, ok = ARGV[at + 1], at + ARGV[at]

  if verb == 'ELSE' then
    skips = not skips
  elseif skips or verb == 'IF' and holds then
    -- The step is skipped, or an OR has satisfied it.
  elseif verb == 'IF' or verb == 'OR' or verb == 'CALL' then
    -- The position of the last key.
    local keys = at + 3 + ARGV[at + 3]
    ok, reply = pcall(f[ARGV[at + 2] + 0], {unpack(ARGV, at + 4, keys)}, {unpack(ARGV, keys + 1, last)})
    if not ok and type(reply) ~= 'table' then reply = redis.error_reply(reply) end

    if verb == 'OR' then
      holds = holds or reply == true
    elseif verb == 'IF' and reply ~= true then
      skips = true
      -- False or nil is a conflict. An error stays as it is, and 0 reports nothing.
      reply = reply or redis.error_reply('CONFLICT a lost write was skipped, because this key has changed: '
        .. ARGV[at + 4]:sub(1, 200):gsub('%c', '?'))
    end
  else
    reply = redis.pcall(unpack(ARGV, at + 1, last))
  end

  if type(reply) == 'table' and reply.err then failure = failure or reply end
  at = last + 1
end
return failure

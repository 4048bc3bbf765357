-- Defines `execute` for a command, without its key, on the JSON document or the filter KEYS[1]. It returns an
-- error if the command fails, also if only its reply shows that.
local function execute(name, ...)
  local function fail(text)
    return redis.error_reply('CONFLICT ' .. text .. ' this key: ' .. KEYS[1]:sub(1, 200):gsub('%c', '?'))
  end

  -- A chunk that replaced other bits of a filter would cause false negatives. The cursor 1 is the header.
  local cursor, chunk = ...
  if name:find('CHUNK') and cursor ~= '1' then
    local old = (redis.pcall(name:sub(1, 3) .. 'SCANDUMP', KEYS[1], cursor - #chunk)[2] or ''):sub(1, #chunk)
    if old ~= chunk and old ~= ('\0'):rep(#old) then return fail('a lost chunk would overwrite items of') end
  end

  -- An array has a result for each item or match. Any other reply is one result.
  local reply, found = redis.pcall(name, KEYS[1], ...)
  for _, part in ipairs(type(reply) == 'table' and not (reply.ok or reply.err) and reply or {reply}) do
    if part == -1 then return fail('some lost items do not fit') end
    if type(part) == 'table' and part.err then return part end
    found = found or part
  end

  -- JSON.NUMINCRBY and JSON.NUMMULTBY reply with JSON text, which has no digit if no number has matched.
  if not found or name:find('NUM') and not found:find('%d') then
    return fail('the path of a lost write is gone from')
  end
end

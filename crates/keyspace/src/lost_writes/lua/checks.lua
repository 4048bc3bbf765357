-- Defines `is_unchanged`, which evaluates checks on KEYS[1]. checks.rs describes their three words.

-- The text that a check hashes: the matches of a JSON path, the deletions of a cuckoo filter, or the integers
-- in the reply of a command on a filter.
local function text_at(path)
  if path:sub(1, 1) == '$' then return redis.pcall('JSON.GET', KEYS[1], path) end
  if path == 'deletions' then return tostring(redis.pcall('CF.INFO', KEYS[1])[10]) end

  -- The first space separates the command from its argument.
  local space, numbers = path:find(' '), {}
  for _, part in ipairs(space and {redis.pcall(path:sub(1, space - 1), KEYS[1], path:sub(space + 1))}
      or redis.pcall(path, KEYS[1])) do
    if type(part) == 'number' then numbers[#numbers + 1] = part end
  end
  return table.concat(numbers, ' ')
end

-- Whether all checks in ARGV[first] to ARGV[last] pass.
local function is_unchanged(first, last)
  for at = first, last, 3 do
    -- A match of one of the listed JSON types passes with any text.
    if ARGV[at + 2] == ''
        or not ARGV[at + 2]:find((redis.pcall('JSON.TYPE', KEYS[1], ARGV[at]) or {})[1] or 'none') then
      local text = text_at(ARGV[at])
      if not ARGV[at + 1]:find(redis.sha1hex(type(text) == 'string' and text or '')) then return false end
    end
  end
  return true
end

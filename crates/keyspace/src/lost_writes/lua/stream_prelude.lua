-- Begins the scripts on streams, and is_open.lua. infer.rs recognizes them by it.

-- The value of a name in a reply that has pairs of names and values.
local function field(row, name)
  for i = 1, #row, 2 do
    if row[i] == name then return row[i + 1] end
  end
end

-- The last ID of the stream KEYS[1], or nil.
local function last()
  return field(redis.pcall('XINFO', 'STREAM', KEYS[1]), 'last-generated-id')
end

-- The last delivered ID of a consumer group, or nil.
local function position(name)
  for _, row in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do
    if field(row, 'name') == name then return field(row, 'last-delivered-id') end
  end
end

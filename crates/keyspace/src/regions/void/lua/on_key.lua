-- Begins every script on the key KEYS[1].
--
-- ARGV[1]  the expiry time that the key had before the void writes, or 0
local now, is_new = redis.call('TIME'), redis.call('EXISTS', KEYS[1]) == 0

local function is_past(ms)
  return ms ~= '0' and now[1] * 1000 + now[2] / 1000 >= tonumber(ms)
end

-- A write leaves such a key missing, because the end of the file restores it as a whole.
local has_expired = is_new and is_past(ARGV[1])

local function conflict(text)
  return redis.error_reply('CONFLICT ' .. KEYS[1] .. text)
end

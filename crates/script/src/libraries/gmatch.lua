-- `string.gmatch` from cluster version 9 on. The iterator keeps its strings in upvalues. Rust can refer to only about 8,000 Lua values
-- at a time, and an unused iterator would keep its references until the next garbage collection.
local check_arguments, next_match = ...

return function(...)
  local subject, pattern = check_arguments(...)
  local start = 0
  local function advance(next_start, ...)
    start = next_start
    return ...
  end
  return function()
    return advance(next_match(subject, pattern, start))
  end
end

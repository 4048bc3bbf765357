-- What every script finds around it. It runs once, when the interpreter is made, with Rust's functions in `native`. What Rust calls
-- is returned by what follows, `alone.lua` or `shared.lua`. All names that scripts may see are put into one table here, and whatever scripts could share with each other
-- is locked: a script begins as if it were the first (R13). `guard` is an addition to Lua (crates/script/lua/lguard.h): with it tables
-- can be locked, all work is counted, and no address shows. `prelude5.lua` does the same for level 5, as well as it goes without.

local native = ...
local guard = guard
guard("on")

local next, rawget, pcall, xpcall, tostring, type, pairs = next, rawget, pcall, xpcall, tostring, type, pairs
local setmetatable, getmetatable, error, select, unpack = setmetatable, getmetatable, error, select, unpack
local rep, match, gsub, find, concat = string.rep, string.match, string.gsub, string.find, table.concat
local charge = native.charge

-- `lib` with other functions in the place of some of its own; from then on nobody changes it.
local function locked(lib, more)
  local result = {}
  for name, value in pairs(lib) do
    result[name] = value
  end
  for name, value in pairs(more or {}) do
    result[name] = value
  end
  guard("lock", result)
  return result
end

local builtins = {
  _VERSION = _VERSION, assert = assert, error = error, ipairs = ipairs, rawequal = rawequal, rawget = rawget, rawset = rawset,
  select = select, tonumber = tonumber, tostring = tostring, type = type, unpack = unpack, KEYS = {}, ARGV = {},
}

-- What scripts take for the table of their globals. It is empty: they are found through its metatable, which nobody gets to see.
local globals = {}

function builtins.next(t, key)
  local following, value = next(t == globals and builtins or t, key)
  return following, value
end

function builtins.pairs(...)
  local t = ...
  if type(t) ~= "table" then
    local got = select("#", ...) == 0 and "no value" or type(t)
    error("bad argument #1 to 'pairs' (table expected, got " .. got .. ")", 2)
  end
  return next, t == globals and locked(builtins) or t, nil
end

function builtins.setmetatable(t, ...)
  if t == globals then
    error("Attempt to modify a readonly table", 0)
  end
  return setmetatable(t, ...)
end

function builtins.getmetatable(value)
  if type(value) == "string" then
    return nil
  end
  return getmetatable(value)
end

-- How much memory there is and when it is freed is no script's business.
function builtins.collectgarbage()
  return 0
end
function builtins.gcinfo()
  return 0, 0
end

-- An error of a function that stands here belongs to the line that has called it.
local function place_of(err)
  local text = type(err) == "string" and match(err, "^prelude:%d+: (.*)$")
  if not text then
    return err
  end
  local source, line = native.place()
  return source and gsub(source, "^@", "") .. ":" .. line .. ": " .. text or text
end

-- Memory has run out. Not every interpreter has the same of it: in one that is shared the run ends here.
local function check_memory(err)
  if type(err) == "string" and find(err, "not enough memory", 1, true) then
    native.no_memory()
  end
end

-- A script that has spent all it may cannot go on by catching that. What the caller of a failed redis.call gets to see is a table with
-- the error.
local function caught(ok, err, ...)
  if not ok then
    native.check()
    if type(err) == "userdata" then
      err = native.error_of(err)
    end
    if type(err) == "table" and type(rawget(err, "err")) == "string" then
      err = err.err
    end
    check_memory(err)
    return false, place_of(err)
  end
  return ok, err, ...
end

local function checked(ok, ...)
  if not ok then
    native.check()
    check_memory((...))
  end
  return ok, ...
end

function builtins.pcall(...)
  return caught(pcall(...))
end

function builtins.xpcall(f, handler, ...)
  return checked(xpcall(f, function(err)
    if type(err) == "userdata" then
      err = native.error_of(err)
    end
    check_memory(err)
    return handler(err)
  end, ...))
end

native.string.rep = function(s, n)
  local len = type(s) == "number" and 24 or type(s) == "string" and #s or 0
  charge(len * (type(n) == "number" and n or 0) / 16)
  return rep(s, n)
end

builtins.string = locked(string, native.string)
builtins.table = locked(table)
builtins.math = locked(math, native.math)
builtins.coroutine = locked(coroutine, { resume = function(...)
  return caught(coroutine.resume(...))
end })
builtins.os = locked({ clock = native.clock })
for name, lib in pairs(native.libraries) do
  builtins[name] = locked(lib)
end

local register = native.redis.register_function
native.redis.register_function = nil
builtins.redis = locked(native.redis)
-- Valkey's name for it.
builtins.server = builtins.redis

-- What a library finds while it is being loaded.
local missing = { __index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end }
guard("lock", missing)
local loading = { log = native.redis.log, register_function = register }
for name, value in pairs(native.redis) do
  if find(name, "^LOG_") or find(name, "^REDIS_VERSION") then
    loading[name] = value
  end
end
local load_globals = setmetatable({ redis = setmetatable(loading, missing), server = loading }, missing)
guard("lock", loading)

-- The methods of strings are those of the library that scripts see.
local string_meta = getmetatable("")
string_meta.__index = builtins.string
string_meta.__metatable = false

builtins._G = globals
setmetatable(builtins, missing)
local globals_meta = { __index = builtins, __metatable = locked({}) }
setmetatable(globals, globals_meta)
guard("lock", globals)

function builtins.loadstring(code, name)
  return native.loadstring(code, name, globals)
end

function builtins.load(reader, name)
  local parts = {}
  while true do
    local part = reader()
    if part == nil or part == "" then
      break
    end
    parts[#parts + 1] = part
  end
  return native.loadstring(concat(parts), name, globals)
end

-- Turns any error into a table: err, and where it came from.
local function handler(err)
  if type(err) == "userdata" then
    err = native.error_of(err)
  end
  err = place_of(err)
  if type(err) ~= "table" then
    err = { err = "ERR " .. tostring(err) }
  elseif type(rawget(err, "err")) ~= "string" then
    err = { err = "ERR unknown error" }
  end
  local source, line = native.place()
  return { err = err.err, source = source, line = line }
end

local function run(f, keys, args)
  globals_meta.__index = builtins
  builtins.KEYS, builtins.ARGV = keys, args
  return xpcall(f, handler)
end

-- A function of a library gets its keys and arguments as parameters, and sees no others. What it changes of its library is noted.
local function call(f, keys, args)
  globals_meta.__index = builtins
  builtins.KEYS, builtins.ARGV = nil, nil
  guard("touched")
  return xpcall(function()
    return f(keys, args)
  end, handler)
end

-- Keys and arguments of a few words, of which the first `count` are keys.
local function split(count, ...)
  if count == 0 then
    return {}, { ... }
  end
  return { unpack({ ... }, 1, count) }, { select(count + 1, ...) }
end

-- Mostly there is one key.
local function run_one(f, key, ...)
  globals_meta.__index = builtins
  builtins.KEYS, builtins.ARGV = { key }, { ... }
  return xpcall(f, handler)
end

local function run_words(f, count, ...)
  if count == 1 then
    return run_one(f, ...)
  end
  return run(f, split(count, ...))
end

local function call_words(f, count, ...)
  return call(f, split(count, ...))
end

local function load(f)
  builtins.KEYS, builtins.ARGV = nil, nil
  globals_meta.__index = load_globals
  return xpcall(f, handler)
end

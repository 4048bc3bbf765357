-- What the prelude replaces from cluster version 9 on. It is a file of its own, because a change of `prelude.lua` would change the memory
-- use of the released versions.

-- Lua calls the handler for an error of the hook with the hook switched off, so nothing would end a handler that loops.
function builtins.xpcall(f, handler, ...)
  return checked(xpcall(f, function(err)
    if native.has_ended() then
      return err
    end
    if type(err) == "userdata" then
      err = native.error_of(err)
    end
    check_memory(err)
    return handler(err)
  end, ...))
end

-- Each error in a chunk reads the whole name of that chunk. A long name is therefore ignored.
local compile = native.loadstring
function native.loadstring(code, name, environment)
  if type(name) == "string" and #name > 1024 then
    name = nil
  end
  return compile(code, name, environment)
end


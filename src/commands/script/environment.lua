-- The environment of scripts, over Lua's own library and the functions written in Rust. Runs once for each state.
--
-- Scripts never get hold of the tables that all of them share, only of read-only ones in front of them. And wherever
-- they can catch an error, `rust.landed` sees it first: it ends scripts that must end, and turns errors of Rust's
-- functions into the values that Redis raises.

local lua, rust = ...
local error, next, pcall, rawget, rawset, select = lua.error, lua.next, lua.pcall, lua.rawget, lua.rawset, lua.select
local getmetatable, setmetatable, setfenv, type = lua.getmetatable, lua.setmetatable, lua.setfenv, lua.type
local byte, find, gsub, sub = lua.string.byte, lua.string.find, lua.string.gsub, lua.string.sub
local floor, huge = lua.math.floor, lua.math.huge
local concat, tonumber, tostring = lua.table.concat, lua.tonumber, lua.tostring
local ended, landed, place = rust.ended, rust.landed, rust.place

-- Read-only tables, and what stands behind each.
local behind = {}

local function refuse_write()
  error('Attempt to modify a readonly table', 2)
end

local function read_only(table, metatable)
  metatable = metatable or {}
  metatable.__index = metatable.__index or table
  metatable.__newindex = refuse_write
  local front = setmetatable({}, metatable)
  behind[front] = table
  return front
end

local function refuse_unknown(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

-- Raises the error that a function of Lua's library has for these arguments, in the name of its replacement.
local function refuse(name, native, ...)
  local _, message = pcall(native, ...)
  error(gsub(landed(message), "'%?'", "'" .. name .. "'", 1), name == 'insert' and 4 or 3)
end

local function is_text(value)
  return type(value) == 'string' or type(value) == 'number'
end

local base = {}
for _, name in lua.ipairs {
  '_VERSION', 'assert', 'error', 'gcinfo', 'ipairs', 'rawequal', 'select', 'tonumber', 'tostring', 'type', 'unpack',
} do
  base[name] = lua[name]
end

function base.next(...)
  local table, key = ...
  if type(table) ~= 'table' then refuse('next', next, ...) end
  return next(behind[table] or table, key)
end

function base.pairs(...)
  local table = ...
  if type(table) ~= 'table' then refuse('pairs', lua.pairs, ...) end
  return behind[table] and base.next or next, table, nil
end

function base.rawget(...)
  local table, key = ...
  if type(table) ~= 'table' or select('#', ...) < 2 then refuse('rawget', rawget, ...) end
  return rawget(behind[table] or table, key)
end

function base.rawset(...)
  local table, key, value = ...
  if type(table) ~= 'table' or select('#', ...) < 3 then refuse('rawset', rawset, ...) end
  if behind[table] then error('Attempt to modify a readonly table', 0) end
  return rawset(table, key, value)
end

function base.setmetatable(...)
  local table, metatable = ...
  if type(table) ~= 'table' or (metatable ~= nil and type(metatable) ~= 'table') or select('#', ...) < 2 then
    refuse('setmetatable', setmetatable, ...)
  end
  if behind[table] then error('Attempt to modify a readonly table', 0) end
  if getmetatable(table) ~= nil and not pcall(setmetatable, table, metatable) then
    error('cannot change a protected metatable', 2)
  end
  return setmetatable(table, metatable)
end

function base.collectgarbage(...)
  local option = ...
  -- The collector belongs to the engine.
  if option == 'stop' or option == 'restart' then return 0 end
  if option == 'setpause' or option == 'setstepmul' then return 200 end
  local ok, result = pcall(lua.collectgarbage, ...)
  if not ok then refuse('collectgarbage', lua.collectgarbage, ...) end
  return result
end

-- Catching errors.

local function returned(ok, ...)
  if ok then return true, ... end
  return false, landed((...))
end

function base.pcall(...)
  if select('#', ...) == 0 then return false, 'attempt to call a boolean value' end
  local function text(ok, ...)
    if ok then return true, ... end
    local raised = landed((...))
    if type(raised) == 'table' and raised.err ~= nil then raised = raised.err end
    return false, raised
  end
  return text(pcall(...))
end

function base.xpcall(...)
  local called, handler = ...
  if select('#', ...) < 2 then refuse('xpcall', lua.xpcall, ...) end
  return returned(lua.xpcall(called, function(raised)
    -- Lua calls a handler that raises an error again, some 200 times. So it is `returned` that ends the script.
    if ended() then return end
    return handler(landed(raised))
  end))
end

local coroutines = {}
for name, value in next, lua.coroutine do coroutines[name] = value end
function coroutines.resume(...)
  if type((...)) ~= 'thread' then refuse('resume', lua.coroutine.resume, ...) end
  return returned(lua.coroutine.resume(...))
end

-- Replacements for functions of Lua that can run for hours without checking whether the script must end.

local strings, native_gmatch = lua.string, lua.string.gmatch
for name, replacement in next, rust.strings do strings[name] = replacement end
local match_from = strings.match_from
strings.match_from = nil

local function gmatch(...)
  local text, pattern = ...
  if not (is_text(text) and is_text(pattern)) then refuse('gmatch', native_gmatch, ...) end
  text, pattern = tostring(text), tostring(pattern)
  local from = 1
  local function go_on(start, stop, ...)
    if not start then
      from = nil
      return nil
    end
    -- An empty match must not be found again.
    from = stop < start and start + 1 or stop + 1
    return ...
  end
  return function()
    if from and from <= #text + 1 then return go_on(match_from(text, pattern, from, false, false)) end
  end
end
strings.gmatch, strings.gfind = gmatch, gmatch

local substitute = strings.gsub

-- The text for a match: what a table has for its first capture, or what a function returns for all of them.
local function replaced(replacement, whole, ...)
  local new
  if type(replacement) == 'table' then new = replacement[(...)] else new = replacement(...) end
  if not new then return whole end
  if not is_text(new) then error('invalid replacement value (a ' .. type(new) .. ')', 4) end
  return new
end

function strings.gsub(...)
  local text, pattern, replacement, most = ...
  if type(replacement) ~= 'function' and type(replacement) ~= 'table' then return substitute(...) end
  if not (is_text(text) and is_text(pattern) and (most == nil or tonumber(most))) then refuse('gsub', substitute, ...) end
  text, pattern, most = tostring(text), tostring(pattern), floor(tonumber(most) or huge)
  local anchored = sub(pattern, 1, 1) == '^'
  if anchored then pattern = sub(pattern, 2) end
  local pieces, from, count, only_first = {}, 1, 0, type(replacement) == 'table'
  local function replace(start, stop, ...)
    if not start then return false end
    count = count + 1
    pieces[#pieces + 1] = sub(text, from, start - 1)
    pieces[#pieces + 1] = replaced(replacement, sub(text, start, stop), ...)
    from = stop + 1
    if stop < start then
      pieces[#pieces + 1] = sub(text, start, start)
      from = start + 1
    end
    return not anchored
  end
  while count < most and from <= #text + 1 and replace(match_from(text, pattern, from, anchored, only_first)) do end
  pieces[#pieces + 1] = sub(text, from)
  return concat(pieces), count
end

local tables = {}
for name, value in next, lua.table do tables[name] = value end

local insert = tables.insert

local function check_insert(...)
  local table, position = ...
  local count = select('#', ...)
  if type(table) ~= 'table' or count < 2 or count > 3 or (count == 3 and not tonumber(position)) then
    refuse('insert', insert, ...)
  end
  if behind[table] then error('Attempt to modify a readonly table', 0) end
  -- Lua would move as many items as the position is away.
  if count == 3 and not (tonumber(position) >= 0 and tonumber(position) < 2 ^ 31) then
    error("bad argument #2 to 'insert' (position out of bounds)", 3)
  end
end

function tables.insert(...)
  local table = ...
  if select('#', ...) ~= 2 or type(table) ~= 'table' or behind[table] then check_insert(...) end
  return insert(...)
end

-- Larger tables are sorted with calls of Lua code, between which a script can be ended.
local SORTED_AT_ONCE = 10000

function tables.sort(...)
  local table, compare = ...
  if type(table) ~= 'table' or (compare ~= nil and type(compare) ~= 'function') then
    refuse('sort', lua.table.sort, ...)
  end
  if #table <= SORTED_AT_ONCE then return lua.table.sort(table, compare) end
  return lua.table.sort(table, function(a, b)
    if compare then return (compare(a, b)) end
    return a < b
  end)
end

-- Compiling.

local environment

-- A library is loaded anew whenever one of its functions has to run again. The garbage collector empties this.
local compiled_libraries = setmetatable({}, { __mode = 'v' })

local function compile(source, name)
  -- Compiled code could break the interpreter. Behind a space it is a syntax error.
  if byte(source) == 27 then source = ' ' .. source end
  local made, message = lua.loadstring(source, name)
  return made and setfenv(made, environment), message
end

function base.loadstring(...)
  local source, name = ...
  if type(source) ~= 'string' and type(source) ~= 'number' then refuse('loadstring', lua.loadstring, ...) end
  return compile(tostring(source), name or source)
end

function base.load(...)
  local read, name = ...
  if type(read) ~= 'function' then refuse('load', lua.load, ...) end
  local pieces = {}
  local ok, message = base.pcall(function()
    while true do
      local piece = read()
      if piece == nil or piece == '' then return end
      if type(piece) ~= 'string' then error('reader function must return a string', 0) end
      pieces[#pieces + 1] = piece
    end
  end)
  if not ok then return nil, message end
  return compile(concat(pieces), name or '=(load)')
end

-- What scripts see.

local libraries = { coroutine = coroutines, table = tables, math = {}, string = strings }
for name, value in next, lua.math do libraries.math[name] = value end
libraries.math.random, libraries.math.randomseed = rust.random, rust.randomseed
for name, library in next, rust.libraries do libraries[name] = library end
for name, library in next, libraries do base[name] = read_only(library) end

local metatables = {
  string = read_only({ __index = base.string }),
  globals = read_only({ __index = refuse_unknown }),
}
function base.getmetatable(...)
  local value = ...
  if select('#', ...) == 0 then refuse('getmetatable', getmetatable) end
  if type(value) == 'string' then return metatables.string end
  if behind[value] then return metatables[value] end
  return getmetatable(value)
end

local function globals(redis)
  local own = { redis = read_only(redis) }
  for name, value in next, base do own[name] = value end
  own._G = read_only(setmetatable(own, { __index = refuse_unknown }))
  metatables[own._G] = metatables.globals
  return own
end

local script = globals(rust.redis_for_scripts)
function script.__redis__err__handler(raised)
  return type(raised) == 'table' and raised or { err = 'ERR ' .. tostring(raised) }
end

-- What libraries see: while they are loaded only `redis`, and in it little more than `register_function`.

local library = globals(rust.redis_for_functions)
local library_metatable = getmetatable(library._G)
local loading_redis = setmetatable(rust.redis_for_loading, { __index = refuse_unknown })
local loading = setmetatable({ redis = read_only(loading_redis) }, { __index = refuse_unknown })

-- The functions of the library that is being loaded.
local registered

local function wrong(text)
  error({ err = 'ERR ' .. text }, 0)
end

local read_argument = {
  function_name = function(value)
    if not is_text(value) then wrong('function_name argument given to redis.register_function must be a string') end
    return tostring(value)
  end,
  description = function(value)
    if not is_text(value) then wrong('description argument given to redis.register_function must be a string') end
    return tostring(value)
  end,
  callback = function(value)
    if type(value) ~= 'function' then
      wrong('callback argument given to redis.register_function must be a function')
    end
    return value
  end,
  flags = function(value)
    if type(value) ~= 'table' then
      wrong('flags argument to redis.register_function must be a table representing function flags')
    end
    local flags = {}
    for index, flag in lua.ipairs(value) do
      if not rust.flags[flag] then wrong('unknown flag given') end
      flags[index] = flag
    end
    return flags
  end,
}

local function named_arguments(given)
  if type(given) ~= 'table' then
    wrong('calling redis.register_function with a single argument is only applicable to Lua table ' ..
      '(representing named arguments).')
  end
  local arguments = {}
  for key, value in next, given do
    if not is_text(key) then wrong('named argument key given to redis.register_function is not a string') end
    if not read_argument[key] then wrong('unknown argument given to redis.register_function') end
    arguments[key] = read_argument[key](value)
  end
  if not arguments.function_name then wrong('redis.register_function must get a function name argument') end
  if not arguments.callback then wrong('redis.register_function must get a callback argument') end
  return arguments
end

function loading_redis.register_function(...)
  if not registered then wrong('redis.register_function can only be called on FUNCTION LOAD command') end
  local count, first, second = select('#', ...), ...
  if count < 1 or count > 2 then wrong('wrong number of arguments to redis.register_function') end
  if count == 2 then
    if not is_text(first) then wrong('first argument to redis.register_function must be a string') end
    if type(second) ~= 'function' then wrong('second argument to redis.register_function must be a function') end
    first = { function_name = first, callback = second }
  end
  local arguments = named_arguments(first)
  local name = arguments.function_name
  if not find(name, '^[%w_]+$') then wrong(rust.bad_name) end
  for _, other in lua.ipairs(registered) do
    if other.name == name then wrong('Function already exists in the library') end
  end
  registered[#registered + 1] = {
    name = name,
    callback = arguments.callback,
    description = arguments.description,
    flags = arguments.flags or {},
  }
end

-- Running.

local function failed(raised)
  -- As in `base.xpcall`: `finished` ends the script.
  if ended() then return end
  raised = landed(raised)
  local source, line = place()
  local text = 'ERR ' .. tostring(raised)
  if type(raised) == 'table' then
    text = rawget(raised, 'err')
    if type(text) ~= 'string' then text = 'ERR unknown error' end
  end
  return { text, source, line }
end

local function finished(ok, result)
  if ok then return true, result end
  -- Errors of an exhausted state come without having passed `failed`.
  if type(result) ~= 'table' then return false, 'ERR ' .. tostring(landed(result)) end
  return false, result[1], result[2], result[3]
end

local function run(called, keys, args)
  return finished(lua.xpcall(function() return called(keys, args) end, failed))
end

local function use(globals)
  environment, registered = globals._G, nil
  library_metatable.__index = library
end

return {
  compile_script = function(source)
    use(script)
    return compile(source, '@user_script')
  end,
  run_script = function(called, keys, args)
    use(script)
    script.KEYS, script.ARGV = keys, args
    return run(called)
  end,
  load_library = function(source)
    use(library)
    local made, message = compiled_libraries[source], nil
    if not made then made, message = compile(source, '@user_function') end
    if not made then return nil, message end
    compiled_libraries[source] = setfenv(made, environment)
    registered, library_metatable.__index = {}, loading
    local ok, text = run(made)
    if not ok then return false, text end
    return registered
  end,
  run_function = function(called, keys, args)
    use(library)
    return run(called, keys, args)
  end,
}

-- Written by `quoratectl move haproxy`. Routes requests as `quoratectl move run` directs.
--
-- HAProxy must have one thread. A request then counts at its server as soon as it has passed
-- `wait_for_route`, so none is unseen when a hold begins.

local HOLD_SECONDS_MAX = 10

-- "hold", "etcd" or "quorate". A new process may have missed a switch, so it holds.
local route = "hold"

local random = assert(io.open("/dev/urandom", "rb"))
local process = string.format("%016x", string.unpack("i8", random:read(8)))
random:close()

-- Counts the changes. Each names the process and the version, so a delayed one has no effect.
local version = 0

local function wait_for_route(txn)
    local deadline = core.now().sec + HOLD_SECONDS_MAX
    while route == "hold" and core.now().sec < deadline do
        core.msleep(10)
    end
    txn:set_var("txn.store", route)
end

-- Each watch stream needs a connection to the store, and after a switch all of them at once. Their
-- handshakes would delay calls and keepalives for seconds, so only a few watches open at a time. A
-- turn ends with the response, or after TURN_MILLIS.
local TURNS_MAX = 8
local TURN_MILLIS = 500
local PAUSE_MILLIS_MAX = 2000

-- The start of each turn, by its number.
local turns, last_turn = {}, 0

local function millis()
    local now = core.now()
    return now.sec * 1000 + now.usec // 1000
end

local function count_turns()
    local now, count = millis(), 0
    for number, began in pairs(turns) do
        -- The wall clock may also have gone back.
        if math.abs(now - began) < TURN_MILLIS then
            count = count + 1
        else
            turns[number] = nil
        end
    end
    return count
end

local function wait_for_turn(txn)
    -- The pauses grow, since thousands of streams that wake often would keep the thread busy.
    local pause_max = 10
    while count_turns() >= TURNS_MAX do
        core.msleep(math.random(pause_max))
        pause_max = math.min(pause_max + pause_max // 4, PAUSE_MILLIS_MAX)
    end
    last_turn = last_turn + 1
    turns[last_turn] = millis()
    txn:set_var("txn.turn", last_turn)
end

local function end_turn(txn)
    turns[txn:get_var("txn.turn")] = nil
end

local function count_requests(kind)
    local count = 0
    for name, backend in pairs(core.backends) do
        if name:match("-" .. kind .. "$") then
            -- The backend itself also counts a finished response that its client does not read.
            for _, server in pairs(backend.servers) do
                count = count + server:get_stats().scur
            end
        end
    end
    return count
end

local function end_requests()
    for name, backend in pairs(core.backends) do
        if name:match("-call$") or name:match("-stream$") then
            for _, server in pairs(backend.servers) do
                server:shut_sess()
            end
        end
    end
end

local function respond(applet, status)
    local body = string.format(
        '{"process":"%s","version":%d,"route":"%s","uptime":%d,"calls":%d,"streams":%d,' ..
        '"names":"%s"}\n',
        process, version, route, core.get_info().Uptime_sec, count_requests("call"),
        count_requests("stream"), os.getenv("QUORATE_MOVE_NAMES"))
    applet:set_status(status)
    applet:add_header("content-type", "application/json")
    applet:add_header("content-length", #body)
    applet:start_response()
    applet:send(body)
end

-- PUT /PROCESS/VERSION/COMMAND, where the command is a route, or "end".
local function change(applet)
    local command = applet.path:match("^/" .. process .. "/" .. version .. "/(%a+)$")
    if command == "hold" or command == "etcd" or command == "quorate" then
        route = command
    elseif command == "end" then
        end_requests()
    else
        return respond(applet, 409)
    end
    version = version + 1
    respond(applet, 200)
end

core.register_action("wait_for_route", { "http-req" }, wait_for_route)
core.register_action("wait_for_turn", { "http-req" }, wait_for_turn)
core.register_action("end_turn", { "http-res" }, end_turn)
core.register_service("change", "http", change)
core.register_service("report", "http", function(applet) respond(applet, 200) end)

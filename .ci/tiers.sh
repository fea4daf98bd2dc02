# shellcheck shell=bash
# Reads the table of gates, and decides which of a tier's gates run side by side.
#
# | Lane        | Its gates                                                               |
# |-------------|-------------------------------------------------------------------------|
# | `static`    | Need no build, and run beside it                                        |
# | `build`     | Compiles the programs and tests, so that no other gate counts that time |
# | `tests`     | Run in turn, before any other servers start                             |
# | `simulator` | Need only CPU time, and fill the tests' idle time at the lowest priority |
# | `checks`    | The same, but hold cargo's lock on target/debug                         |
# | `servers`   | Start servers and mostly wait, so several run at once                   |
# | `alone`     | Keep all cores busy, or need an idle machine                            |

server_jobs=${QUORATE_CI_JOBS:-2}

all_gates=()
declare -A tier_of lane_of inputs_of command_of

# row NAME TIER LANE INPUT... -- COMMAND...: no word may contain a space.
row() {
    local rest=" ${*:4}"
    [ -z "${tier_of[$1]:-}" ] || fail "the gate $1 has two rows"
    [[ $2 =~ ^(quick|landing|release|tool)$ && $rest == ?*' -- '?* &&
        $3 =~ ^(static|build|tests|simulator|checks|servers|alone)$ ]] || fail "invalid row: $*"
    all_gates+=("$1")
    # shellcheck disable=SC2034 # results.sh and .ci/run read the last two.
    tier_of[$1]=$2 lane_of[$1]=$3 inputs_of[$1]=${rest%% -- *} command_of[$1]=${rest#* -- }
}

# list_gates TIERS [LANE]: TIERS is a pattern, such as `quick|landing`.
list_gates() {
    local name
    for name in "${all_gates[@]}"; do
        [[ ! ${tier_of[$name]} =~ ^($1)$ || ${lane_of[$name]} != "${2:-${lane_of[$name]}}" ]] ||
            echo "$name"
    done
}

# start_lanes NICENESS TIERS LANE...: starts a worker for the gates of these lanes.
start_lanes() {
    local lane gates
    mapfile -t gates < <(for lane in "${@:3}"; do list_gates "$2" "$lane"; done)
    start_worker "$1" "${gates[@]}"
}

# run_lane TIERS LANE: returns when its gates have ended. Other workers continue.
run_lane() {
    local gates
    mapfile -t gates < <(list_gates "$@")
    run_in_turn "${gates[@]}"
}

start_server_workers() {
    for _ in $(seq "$server_jobs"); do
        start_lanes 0 "$1" servers
    done
}

run_quick() {
    start_lanes 0 quick tests simulator
    start_lanes 19 quick static checks
    await_workers
}

run_landing() {
    local tiers='quick|landing'
    start_lanes 0 "$tiers" static
    run_lane "$tiers" build
    if has_passed build; then
        start_lanes 19 "$tiers" simulator
        run_lane "$tiers" tests
        start_lanes 19 "$tiers" checks
        start_server_workers "$tiers"
    fi
    await_workers
}

run_release() {
    run_landing
    has_passed build || return 0
    start_lanes 19 release simulator checks
    start_server_workers release
    await_workers
    run_lane release alone
}

# shellcheck shell=bash
# Runs each gate in its own process, some side by side, and reports their results.
#
# $scratch/GATE.gate marks a gate that this run has taken. It holds a link to the gate's `log`, and
# a copy of its `result`, which may end with a remark, or be `outdated` by a change of its inputs.

workers=()

# run_gate GATE: runs the gate, unless another worker has taken it or it has passed before. If
# $is_named is set, it runs even then, and shows its output.
run_gate() (
    local taken=${scratch:?}/$1.gate kept outcome times changed
    mkdir "$taken" 2>/dev/null || exit 0
    mkdir -p "target/ci/$1"
    exec 6>"target/ci/$1/lock"
    if ! flock --nonblock 6; then
        echo "== $1 waits for another run of it"
        flock 6
    fi
    scan_tree
    kept=$(result_directory "$1")
    ln -s "$PWD/$kept/log" "$taken/log"
    if [ -z "${is_named:-}" ] && may_reuse_results && grep -qs '^passed ' "$kept/result"; then
        echo "$(<"$kept/result") in an earlier run" >"$taken/result"
        exit
    fi

    mkdir -p "$kept"
    rm -f "$kept/result" "$kept/log"
    list_change_times "$1" >"$taken/inputs"
    echo "== $1 started; its log is $kept/log"
    # A process that the gate leaves behind must hold neither the lock nor a pipe that is awaited.
    if [ -n "${is_named:-}" ]; then
        time_gate "$1" "$taken/measured" 6>&- > >(exec tee "$kept/log" 6>&-)
    else
        time_gate "$1" "$taken/measured" 6>&- >"$kept/log"
    fi
    read -r outcome times <"$taken/measured"

    scan_tree
    changed=$(list_change_times "$1" | sort - "$taken/inputs" | uniq -u | sed -n '1s/\t.*//p')
    if [ "$outcome" = FAILED ]; then
        # After an edit, the failure may not be one of the tree that the directory is named for.
        cp "$kept/log" "$kept/${changed:+edited-}failed-$(date -u +%Y%m%dT%H%M%S.%N).log"
    fi
    if [ -z "$changed" ]; then
        echo "$outcome $times" | tee "$kept/result" >"$taken/result"
    else
        outcome=${outcome/passed/outdated}
        echo "$outcome $times $changed changed while it ran" >"$taken/result"
    fi
    echo "== $1 $outcome ($SECONDS s so far)"
)

# time_gate GATE FILE: runs the gate's process, and writes its result to the file.
time_gate() {
    local TIMEFORMAT='%0R %0U %0S' outcome=passed wall user system
    { time nice -n "${niceness:-0}" bash .ci/run --gate "$1" "$scratch" 2>&1; } 2>"$2" ||
        outcome=FAILED
    [ ! -e "$scratch/$1.unchecked" ] || outcome=unchecked
    # If a signal ended the gate, the shell's message comes before the times.
    read -r wall user system < <(tail -n 1 "$2")
    echo "$outcome $wall $((user + system))" >"$2"
}

run_named() {
    is_named=true run_in_turn "$@"
}

# start_worker NICENESS GATE...: runs the gates in turn, in the background.
start_worker() {
    local niceness=$1 gate worker
    # Without job control, the gates' processes would ignore SIGINT, which some tests send.
    set -m
    (
        tree_index=$scratch/index.$BASHPID
        for gate in "${@:2}"; do
            run_gate "$gate"
        done
    ) </dev/null &
    worker=$!
    stop_if_orphaned "$worker" &>/dev/null &
    set +m
    workers+=("$worker")
}

# stop_if_orphaned WORKER: after a SIGKILL of this script, its gates would disturb the next run.
stop_if_orphaned() {
    while sleep 1 && kill -0 "$1"; do
        kill -0 $$ || stop_process_tree "$1"
    done
}

# stop_process_tree PROCESS: a signal to the group would miss `timeout`, which starts its own.
stop_process_tree() {
    local child
    # A paused process cannot start another child, or record a failure when one ends.
    send_signal STOP "$1"
    grep -slxP "PPid:\t$1" /proc/[0-9]*/status | cut -d / -f 3 | while read -r child; do
        stop_process_tree "$child"
    done || true
    send_signal TERM "$1"
    send_signal CONT "$1"
}

# send_signal SIGNAL PROCESS: the process may have ended, or run as root.
send_signal() {
    kill "-$1" "$2" || [ ! -e "/proc/$2" ] || as_root bash -c "kill -$1 $2" || true
} 2>/dev/null

stop_gates() {
    local job
    for job in $(jobs -pr); do
        stop_process_tree "$job"
    done
}

# A worker that fails leaves gates without a result, which `report` counts as failed.
await_workers() {
    wait "${workers[@]}" || true
    workers=()
}

# run_in_turn GATE...: returns when these gates have ended. Other workers continue.
run_in_turn() {
    local workers=()
    start_worker 0 "$@"
    await_workers
}

has_passed() {
    grep -qs '^passed ' "$scratch/$1.gate/result"
}

# mark_outdated GATE...: the exit status is about the tree as it is at the end of the run.
mark_outdated() {
    local gate taken wall cpu
    scan_tree
    for gate in "$@"; do
        taken=$scratch/$gate.gate
        if has_passed "$gate" && [ ! "$taken/log" -ef "$(result_directory "$gate")/log" ]; then
            read -r _ wall cpu _ <"$taken/result"
            echo "outdated $wall $cpu its inputs have changed since" >"$taken/result"
        fi
    done
}

# report GATE...: prints the output of the failed gates, their first errors, and all results.
report() {
    local gate failed=()
    mark_outdated "$@"
    for gate in "$@"; do
        ! grep -qs '^FAILED ' "$scratch/$gate.gate/result" || failed+=("$gate")
    done
    for gate in "${failed[@]}"; do
        printf '\n== the output of %s ends with:\n' "$gate"
        tail -n 150 "$scratch/$gate.gate/log"
    done
    for gate in "${failed[@]}"; do
        printf '\n== %s FAILED; see %s\n' "$gate" "$(readlink "$scratch/$gate.gate/log")"
        grep -asE -A 2 '^(thread .* panicked at|error(\[.*\])?: |FAIL )' "$scratch/$gate.gate/log" |
            cut -c -200 | head -n 15 || true
    done
    printf '\n== this run took %d s\n' "$SECONDS"
    list_results "$@"
}

# report_status GATE...: prints the results that are kept for this tree.
report_status() {
    local gate kept
    scan_tree
    for gate in "$@"; do
        kept=$(result_directory "$gate")
        ln -sfn "$PWD/$kept" "$scratch/$gate.gate"
    done
    list_results "$@"
}

# last_failure GATE: prints the log of its last failure with the same inputs, or fails without one.
last_failure() {
    local log logs
    log=$(realpath --quiet --canonicalize-existing --relative-base . "$scratch/$1.gate/log") || return
    logs=("${log%/*}"/failed-*.log)
    [ -e "${logs[-1]}" ] && echo "${logs[-1]}"
}

# list_results GATE...: fails unless all have passed.
list_results() {
    local row='%-24s %-11s %8s %8s%s\n' gate passed=0 unchecked=0 outcome wall cpu remark failure
    # shellcheck disable=SC2059 # The format is the constant above.
    printf "$row" gate result 'wall (s)' 'CPU (s)' ''
    for gate in "$@"; do
        outcome='not run' wall=- cpu=- remark=
        if [ -s "$scratch/$gate.gate/result" ]; then
            read -r outcome wall cpu remark <"$scratch/$gate.gate/result"
        elif [ -e "$scratch/$gate.gate/log" ]; then
            outcome=unfinished
        fi
        [ "$outcome" != passed ] || passed=$((passed + 1))
        if [ "$outcome" = unchecked ]; then
            outcome='not checked' unchecked=$((unchecked + 1))
            remark=$(sed -n 's/^not checked: //p' "$scratch/$gate.gate/log")
        fi
        if [ "$outcome" != FAILED ] && failure=$(last_failure "$gate"); then
            remark+="${remark:+, }but FAILED before on this tree: $failure"
        fi
        # shellcheck disable=SC2059
        printf "$row" "$gate" "$outcome" "$wall" "$cpu" "${remark:+  $remark}"
    done
    [ -z "$overrides" ] || printf 'These results hold only with:\n%s\n' "$overrides"
    ((passed + unchecked == $#)) || fail "== $(($# - passed)) of $# gates have not passed"
    if ((unchecked > 0)); then
        echo "== $passed of $# gates have passed, and $unchecked could not be checked" >&2
        exit 2
    fi
    echo "== all $# gates have passed"
}

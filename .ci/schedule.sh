# shellcheck shell=bash
# Runs each gate in its own process, some side by side, and reports their results.
# $scratch/GATE.gate holds a gate's `log`, and its `result` once it has ended.

# run_gate GATE [shown]: runs the gate, unless another worker has taken it. Its output is shown as
# it runs, or else kept for the report.
run_gate() {
    local directory=${scratch:?}/$1.gate start=$SECONDS result=passed
    mkdir "$directory" 2>/dev/null || return 0
    if [ "${2:-}" = shown ]; then
        printf '\n== %s\n' "$1"
        bash .ci/run --gate "$1" || result=FAILED
    else
        nice -n "${niceness:-0}" bash .ci/run --gate "$1" >"$directory/log" 2>&1 || result=FAILED
    fi
    printf '%s %s in %d s\n' "$1" "$result" "$((SECONDS - start))" >"$directory/result"
    printf '== %s (%d s so far)\n' "$(<"$directory/result")" "$SECONDS"
}

# start_worker NICENESS GATE...: runs the gates in turn, in a process group that `cleanup` can end.
start_worker() {
    local niceness=$1 gate
    set -m
    (for gate in "${@:2}"; do run_gate "$gate"; done) </dev/null &
    workers+=("$!")
    set +m
}

await_workers() {
    wait "${workers[@]}"
    workers=()
}

has_passed() {
    grep -qs "^$1 passed " "$scratch/$1.gate/result"
}

# report GATE...: prints the output of the failed gates, then the first errors and the time of each.
# A gate without a result has failed too. A line `not checked: …` is shown even if its gate passed.
report() {
    local gate failed=()
    for gate in "$@"; do
        has_passed "$gate" || failed+=("$gate")
    done
    for gate in "${failed[@]}"; do
        [ -e "$scratch/$gate.gate/log" ] || continue
        printf '\n== the output of %s ends with:\n' "$gate"
        tail -n 150 "$scratch/$gate.gate/log"
    done
    echo
    grep -sh '^not checked: ' "$scratch"/*.gate/log || true
    for gate in "${failed[@]}"; do
        grep -sE -A 2 '^(thread .* panicked at|error(\[.*\])?: |FAIL )' "$scratch/$gate.gate/log" |
            cut -c -200 | head -n 15 || true
        cat "$scratch/$gate.gate/result" 2>/dev/null || echo "$gate did not finish"
    done
    ((${#failed[@]} == 0)) || fail "== ${#failed[@]} of $# gates failed in $SECONDS s"
    echo "== all gates passed in $SECONDS s"
}

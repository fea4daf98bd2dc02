# shellcheck shell=bash
# Builds the programs that the gates run.
#
# Only the `need_` functions here set the variables that name a program, so a gate that forgets to
# build one fails, instead of testing an old binary.

# The gates look for the programs here, whatever the user's configuration of cargo says.
export CARGO_TARGET_DIR=$PWD/target

configure_cargo() {
    if [ -n "${CI:-}" ]; then
        # A fresh clone gains nothing from incremental compilation.
        export CARGO_INCREMENTAL=0
        # Splitting an optimized crate repeats work, which pays only if there are idle cores. The
        # profile `release` stays as it is, because the counts of `instructions` depend on it.
        (($(nproc) > 2)) || export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
    fi
    # With this workspace's profile, the build of another tree can reuse the compiled dependencies.
    dev_profile=(--config profile.dev.debug=false --config 'profile.dev.lto="off"')
    dev_profile+=(--config "profile.dev.codegen-units=${CARGO_PROFILE_DEV_CODEGEN_UNITS:-16}")
}

# build_once FUNCTION: calls it, unless this run has done so for the same tree. Cargo would find
# nothing to do either, but would first wait for the compilations of other gates.
build_once() (
    local built=$run_directory/$1.built tree
    flock 7
    scan_tree
    tree=$(list_files | sha256sum)
    ! grep -qsxF "$tree" "$built" || exit 0
    rm -f "$built"
    "$1"
    echo "$tree" >"$built"
) 7>"${run_directory:?}/$1.lock"

# build_debug ARGUMENT...: an example makes cargo select the features of `cargo test --workspace`.
build_debug() {
    cargo build --locked --workspace --example trouble_client "$@"
}

build_server() {
    build_debug --bin quorate --bin quoratectl
}

# Sets $quorate to a server with assertions on, which has quoratectl beside it.
need_server() {
    [ -n "${QUORATE_BINARY:-}" ] || build_once build_server
    quorate=${QUORATE_BINARY:-target/debug/quorate}
}

build_fault_injectors() {
    build_debug --bin quorate-sim --bin process-faults
}

# Sets $simulator and $fault_injector. The debug profile optimizes the simulator too.
need_fault_injectors() {
    build_once build_fault_injectors
    simulator=target/debug/quorate-sim
    fault_injector=target/debug/process-faults
}

# Builds everything that `cargo test --workspace` runs, and links the programs for `ignored_tests`.
build_tests() {
    need jq jq
    local source program
    cargo test --locked --workspace --no-run --message-format json-render-diagnostics \
        >"${scratch:?}/artifacts"
    jq -r 'select(.target.kind == ["test"]) | "\(.target.src_path)\t\(.executable)"' \
        "$scratch/artifacts" | while IFS=$'\t' read -r source program; do
        case $source in
        */server/tests/it/main.rs) ln -sf "$program" target/debug/test-server-it ;;
        */sim/tests/runs/main.rs) ln -sf "$program" target/debug/test-sim-runs ;;
        esac
    done
}

# Prepares `ignored_tests`, and sets $quorate.
need_tests() {
    build_once build_tests
    test_programs=$PWD/target/debug
    need_server
}

# ignored_tests PACKAGE-DIRECTORY TEST ARGUMENT...: runs ignored tests of a test program.
ignored_tests() {
    local program=$test_programs/test-$1-$2
    (cd "$1" && QUORATE_BINARY=$quorate "$program" --ignored "${@:3}") | tee "$scratch/ignored"
    grep -qE ' [1-9][0-9]* passed;' "$scratch/ignored" || fail "no test matches ${*:3}"
}

# need_optimized PROGRAM...: builds programs of the server's package, and sets $optimized to their
# directory. Without `--package`, they would get the features of the tests.
need_optimized() {
    cargo build --release --locked --package quorate "${@/#/--bin=}"
    optimized=$PWD/target/release
}

# Sets $simulator to a build without assertions.
need_optimized_simulator() {
    cargo build --release --locked --package quorate-sim
    simulator=$PWD/target/release/quorate-sim
}

# Comes first in a tier, so that the time to compile does not count as that of another gate.
gate_build() {
    need_tests
    need_fault_injectors
}

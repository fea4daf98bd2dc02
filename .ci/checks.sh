# shellcheck shell=bash
# The commands of most gates. Each installs its tools, and builds the programs that it runs.

conformance=server/tests/interop/etcd/conformance

# with_server SECONDS SCRIPT: runs a script that needs nothing but the server, as its argument.
with_server() {
    need_server
    isolate
    timeout "$1" "$2" "$quorate"
}

gate_format() {
    cargo fmt --version || rustup component add rustfmt
    cargo fmt --all --check
}

gate_mutants_apply() {
    local patch patches=(sim/mutants/*.patch)
    ((${#patches[@]} <= 71)) || fail "sim/mutants has ${#patches[@]} patches; keep at most 71"
    for patch in "${patches[@]}"; do
        git apply --check "$patch" || fail "$patch no longer applies; update it"
    done
}

need_python_linters() {
    need_python ruff==0.14.14 mypy==1.20.2
}

# Scripts that were in the first release are exempt.
gate_lint_scripts() {
    need_python_linters
    cached shellcheck-0.11.0 from_conda shellcheck=0.11.0 gmp
    cached actionlint-1.7.12 from_conda actionlint=1.7.12
    local PATH=${tools:?}/shellcheck-0.11.0/bin:$tools/actionlint-1.7.12/bin:$PATH
    actionlint
    shellcheck --external-sources --check-sourced .ci/run
    local file mypy=(env MYPYPATH=server/tests mypy --strict --cache-dir "$scratch/mypy")
    "${mypy[@]}" --package launcher
    {
        git diff --name-only --diff-filter=A db3e498 -- ':!fuzz/corpus'
        git ls-files --others --exclude-standard -- ':!fuzz/corpus'
    } | while read -r file; do
        case "$file:$(head -c 24 "$file" | tr -cd '[:print:]')" in
        *.py:* | *:#!*python*)
            ruff check --quiet --no-cache "$file"
            [[ $file == */tests/* ]] || "${mypy[@]}" "$file"
            ;;
        *:#!/*sh*) shellcheck "$file" ;;
        esac
    done
}

# Builds the site, and checks the links in it, in the Markdown and in source files.
gate_manual() {
    cached mdbook-0.5.2 from_conda mdbook=0.5.2
    "${tools:?}/mdbook-0.5.2/bin/mdbook" build
    .ci/manual.py check target/book
}

gate_lint() {
    cargo clippy --version || rustup component add clippy
    cargo clippy --workspace --all-targets --locked -- -D warnings
}

# program_with PACKAGE DIRECTORY: writes a program that depends on the package without its default
# features. In this workspace, other members would enable them.
program_with() {
    mkdir -p "$scratch/$1/src"
    cp Cargo.lock "$scratch/$1"
    echo 'fn main() {}' >"$scratch/$1/src/main.rs"
    cat >"$scratch/$1/Cargo.toml" <<END
[package]
name = "program"
edition = "2024"

[dependencies]
$1 = { path = "$PWD/$2", default-features = false }
END
}

# excludes PACKAGE PATTERN: the program with that package depends on no crate that matches.
excludes() {
    cargo tree --prefix none --manifest-path "$scratch/$1/Cargo.toml" >"$scratch/tree"
    grep -q "^$1 v" "$scratch/tree" || fail "unexpected tree: $(cat "$scratch/tree")"
    ! grep -E "^($2) v" "$scratch/tree" || fail "$1 must not depend on these crates"
}

# An optimized build would take several times as long as all the checks.
from_crates_io() {
    cargo install --quiet --locked --debug --root "$@" --config profile.dev.debug=false \
        --config 'profile.dev.package."*".opt-level=0'
}

# Sets $deny to the command.
need_cargo_deny() {
    local version=0.19.0
    deny=("${tools:?}/cargo-deny-$version/bin/cargo-deny" --locked --workspace)
    if command -v micromamba >/dev/null; then
        cached "cargo-deny-$version" from_conda "cargo-deny=$version"
    else
        cached "cargo-deny-$version" from_crates_io "cargo-deny@$version"
    fi
}

gate_advisories() {
    need_cargo_deny
    timeout 120 "${deny[@]}" fetch db || not_checked "their database could not be fetched"
    "${deny[@]}" check --disable-fetch advisories
}

gate_dependencies() {
    need_cargo_deny
    "${deny[@]}" check licenses bans sources
    program_with quorate server
    excludes quorate 'age|age-core|object_store|zstd|quorate-ctl|quorate-load|clap_complete|crossterm|indicatif|rpassword'
    program_with quorate-client server/client
    excludes quorate-client 'quorate|quorate-runtime|fjall'
    program_with quorate-ctl server/ctl
    excludes quorate-ctl quorate
    # As outside this repository, the library embeds the runbooks.
    EMBED_QUORATE_RUNBOOKS_IN=library \
        cargo check --manifest-path "$scratch/quorate/Cargo.toml" --target-dir target
}

# Selects the tests that a plain `cargo test` leaves out.
other_tests=(--workspace --exclude=quorate{,-config,-health,-ctl,-core,-core-testing,-storage,-sim})

# list_units ARGUMENT...: lists what `cargo ARGUMENT...` compiles, without compiling it.
list_units() {
    RUSTC_BOOTSTRAP=1 cargo "$@" --locked -Zunstable-options --unit-graph |
        jq -c '.units as $all | $all[] | [.pkg_id, .target.src_path, .mode, .features, .profile,
            ([$all[.dependencies[].index] | [.pkg_id, .features]] | sort)]'
}

# The gates `tests` and `workspace_tests` must add up to `cargo test --workspace`, with equal
# features and profiles. Otherwise a crate would be compiled twice, or a test would not run.
gate_test_tiers() {
    need jq jq
    (list_units test && list_units test "${other_tests[@]}") | sort -u >"$scratch/tiers"
    list_units test --workspace | sort -u | diff - "$scratch/tiers" | cut -d '{' -f 1 ||
        fail "the tiers differ from the workspace; see server/testing/harness/Cargo.toml"
    list_units build --release --package quorate --lib >"$scratch/server"
    list_units build --release --package quorate-benches --bench greedy >"$scratch/benchmark"
    ! grep -vxFf "$scratch/benchmark" "$scratch/server" ||
        fail "a benchmark would compile these again, with other features"
}

# The README's first test command, but for the simulator's runs. Those take two thirds of its time,
# and are the gate `simulator_tests`, which an edit of the server need not repeat. Neither is
# isolated, so that `.ci/run quick` needs no root.
gate_tests() {
    local skipped
    # Compiling everything at once keeps the cores busier than starting with the next command.
    cargo test --locked --no-run
    cargo test --locked --test runs -- --list >"$scratch/runs"
    mapfile -t skipped < <(sed -n 's/^\(.*\): test$/--skip=\1/p' "$scratch/runs")
    cargo test --locked --no-fail-fast -- --exact "${skipped[@]}"
}

# What the README's second command, `cargo test --workspace`, adds to that.
gate_workspace_tests() {
    cargo fetch --locked
    isolate
    cargo test --locked --no-fail-fast "${other_tests[@]}"
}

# The floods and soaks: every ignored test of the server that no other gate runs.
stress_tests=(--skip upgrade:: --skip ctl::doctor --skip ctl::health --skip restores_from_s3)

gate_stress() {
    need_tests
    isolate
    ignored_tests server it "${stress_tests[@]}"
}

# The rest of the table of health states, and 20 forced recoveries.
gate_health() {
    need etcd etcd-server
    need etcdctl etcd-client
    need curl curl
    need_tests
    isolate
    ignored_tests server it ctl::health
}

# sweep SEEDS FIRST: QUORATE_SEEDS and QUORATE_SEED_BASE override the arguments.
sweep() {
    local seeds=${QUORATE_SEEDS:-$1} first=${QUORATE_SEED_BASE:-$2}
    echo "$seeds seeds from $first"
    "$simulator" sweep --seeds "$seeds" --from "$first"
}

# The seeds are always the same. The gate `workspace_tests` runs the saved plans.
gate_sweep() {
    need_fault_injectors
    sweep 100 1
}

# Fixed seeds of each profile, most of them run twice to compare their traces. Debug and optimized
# builds must produce the same traces too (property X2).
gate_profiles() {
    need_tests
    need_optimized_simulator
    QUORATE_OPTIMIZED_SIM=$simulator ignored_tests sim runs
}

# It can find an old bug, so it must not hold up the landing of an unrelated change. A sweep of this
# length also fails unless it injects every fault and reaches the coverage marks.
gate_fresh_seeds() {
    need_optimized_simulator
    sweep_fresh_seeds
}

# Repeats the sweeps that have not passed, on whichever tree, before it draws new seeds. Each is an
# empty file FIRST+COUNT, created beforehand so that a seed which hangs is repeated too.
sweep_fresh_seeds() {
    local pending=target/ci/fresh_seeds/pending file
    mkdir -p "$pending"
    for file in "$pending"/*+*; do
        [ ! -e "$file" ] || sweep_pending "$file"
    done
    file=$pending/${QUORATE_SEED_BASE:-$((SRANDOM << 16))}+${QUORATE_SEEDS:-1000}
    touch "$file"
    sweep_pending "$file"
}

# sweep_pending FILE: deletes the file once its seeds pass.
sweep_pending() {
    local range=${1##*/}
    QUORATE_SEEDS='' QUORATE_SEED_BASE='' sweep "${range#*+}" "${range%+*}" ||
        fail "every run repeats these seeds until they pass, or $1 is deleted"
    rm "$1"
}

# Builds the simulator again, and reports the code that a sweep reaches.
gate_coverage() {
    local seeds=${QUORATE_SEEDS:-2000} from=${QUORATE_SEED_BASE:-1} llvm cpu cpus status=0
    local sim=target/coverage/release/quorate-sim sources=(core/src runtime/storage/src)
    # The format of the counters changes with LLVM's major version.
    llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    need "llvm-cov-$llvm" "llvm-$llvm"
    # With several codegen units, the linker may drop the one that lists the unused functions.
    LLVM_PROFILE_FILE=$scratch/build/%m RUSTFLAGS='-Cinstrument-coverage -Ccodegen-units=1' \
        cargo build --release --locked -p quorate-sim --target-dir target/coverage
    # The counters are not atomic, so each CPU gets a process of its own.
    read -ra cpus < <(python3 -c 'import os; print(*os.sched_getaffinity(0))')
    seeds=$(((seeds + ${#cpus[@]} - 1) / ${#cpus[@]}))
    for cpu in "${cpus[@]}"; do
        echo "$cpu $sim sweep --seeds $seeds --from $from"
        from=$((from + seeds))
    done | LLVM_PROFILE_FILE=$scratch/%p.profraw xargs -P 0 -L 1 taskset --cpu-list || status=$?
    "llvm-profdata-$llvm" merge --sparse "$scratch"/*.profraw -o "$scratch/merged"
    "llvm-cov-$llvm" export --format lcov --instr-profile "$scratch/merged" "$sim" |
        .ci/coverage.py "${sources[@]}"
    ((status == 0)) || fail "a sweep failed"
}

# search_to_depth EVENTS OPTION...: runs a search that has too many states to complete. It is
# breadth-first, and must check every sequence of that many events before it gives up.
search_to_depth() {
    local output=$scratch/search depth
    "$simulator" exhaust "${@:2}" | tee "$output" && return
    grep -q '^search incomplete: ' "$output" || fail "the search failed"
    depth=$(grep -oP ', depth \K\d+' "$output")
    ((depth >= $1)) || fail "the search covers only $depth events instead of $1; raise --states"
}

gate_exhaust() {
    need_optimized_simulator
    search_to_depth 12 --crashes 0 --slow 0 --elections 1 --lapses 1 --operations wr --pipeline \
        --states 20000000
    # These must complete. Two run at once, the longest first.
    xargs -P 2 -L 1 "$simulator" exhaust --crashes 0 --slow 0 <<'SEARCHES'
--elections 0 --lapses 0 --operations ww --pipeline
--elections 0 --lapses 0 --operations wrr --pipeline
--elections 1 --lapses 0 --operations w --pipeline
--elections 1 --lapses 1 --operations rr --pipeline
--elections 0 --lapses 0 --operations lr
--elections 0 --lapses 0 --operations pr --learners 1
--elections 1 --lapses 1 --operations x
--elections 1 --lapses 1 --operations p --learners 1
--elections 0 --lapses 0 --operations ww --learners 2 --pipeline
--elections 0 --lapses 0 --operations rrr --learners 1 --pipeline
--elections 0 --lapses 0 --operations w --heartbeats 1
--elections 0 --lapses 0 --operations rr --heartbeats 1 --pipeline
SEARCHES
    # A crash during the demotion of a follower, and of the leader.
    printf '%s\n' d s |
        xargs -P 2 -L 1 "$simulator" exhaust --crashes 1 --slow 0 --elections 0 --lapses 0 --operations
}

gate_instructions() {
    need valgrind valgrind
    need_optimized quorate
    isolate
    as_root benches/instructions.py "$optimized/quorate" --check
}

# Without `--package`, the tests' features would make cargo compile the server's library again.
greedy=(cargo bench --locked --package quorate-benches --bench greedy)

# greedy_with_delay SYSTEM-CALL: runs a harmless case, in which one such call takes 0.4 s.
greedy_with_delay() {
    cat >"$scratch/delayed" <<END
#!/bin/sh
exec strace -Df --seccomp-bpf -o /dev/null -e trace=$1 -e inject=$1:delay_enter=400ms:when=150 \\
    '$optimized/quorate' "\$@"
END
    chmod +x "$scratch/delayed"
    "${greedy[@]}" -- --program "$scratch/delayed" --only idle-metrics --size 1 |
        tee "$scratch/delayed.log"
}

gate_greedy() {
    need openssl openssl
    need strace strace
    need_optimized quorate
    "${greedy[@]}" --no-run
    isolate
    echo "A slow sync must pass:"
    greedy_with_delay fdatasync
    grep -qE '\| (512ms|1s) \|' "$scratch/delayed.log" || fail "no sync was delayed"
    echo "A stall of the serving thread must fail:"
    if greedy_with_delay sendto || ! grep -q '^FAILED: .* stalled' "$scratch/delayed.log"; then
        fail "the stall was not detected"
    fi
    benches/greedy/with_touched_memory.py \
        "${greedy[@]}" -- --program "$optimized/quorate" ${QUORATE_CASES:+--only "$QUORATE_CASES"}
}

run_cases() {
    timeout 300 "$conformance/run" --url "$url" "$conformance/$1"
}

gate_conformance() {
    need_python 'prometheus_client>=0.20,<1'
    need_server
    isolate
    local result

    start_cluster 1
    run_cases cases
    run_cases cases-auth
    run_cases cases-members
    python3 server/tests/metrics.py "$url"
    # These cases record etcd bugs that quorate fixes, so all must fail.
    result=$(run_cases cases-quirks/quirks.json | tail -n 1 || true)
    echo "bugs of etcd reproduced: $result"
    [[ $result == "0 passed, "* ]] || fail "an etcd bug is back"
    stop_cluster

    start_cluster 3
    python3 server/tests/metrics.py "$url"
    # At a follower, exactly the case that needs the leader must fail.
    result=$(run_cases cases || true)
    [[ $result == *"FAIL stats/leader: "*"not current leader"*" passed, 1 failed" ]] ||
        fail "$result"
    echo "at a follower, where stats/leader must fail: ${result##*$'\n'}"
    run_cases cases-members3
    stop_cluster
}

need_mkfs() {
    PATH=$PATH:/usr/sbin need mkfs.ext4 e2fsprogs
}

# process_faults ARGUMENT...: runs as root, which power loss needs.
process_faults() {
    as_root "$fault_injector" --server "$quorate" "$@"
}

# detects DEFECT PROPERTIES: the self-test must fail with a property that matches the pattern.
detects() {
    local status=0
    process_faults --seconds 120 --self-test "$1" >"$scratch/$1" 2>&1 || status=$?
    if ((status != 1)) || ! grep -qE "^($2): " "$scratch/$1"; then
        fail "$1 was not detected (status $status): $(cat "$scratch/$1")"
    fi
    sed -n 's/^logs and data are in //p' "$scratch/$1" | as_root xargs rm -r
    echo "detected: $1"
}

gate_process_faults() {
    need_mkfs
    need_fault_injectors
    need_server
    isolate
    process_faults --seconds 50
}

# Distant members, and the proof that the checkers find defects.
gate_process_faults_full() {
    need_mkfs
    need_fault_injectors
    need_server
    isolate
    process_faults --seconds 35 --delay-ms 2
    detects stale-v2-read 'L1|L2'
    detects stale-v3-read L3
    detects dropped-event A4
    detects skipped-sync 'A4|L3'
}

file_faults() {
    need etcd etcd-server
    need_server
    isolate
    timeout -k 60 7200 server/tests/faults/files/run "$quorate" "$@"
}

# The sample changes with the code that it tests.
gate_file_faults() {
    local tree
    scan_tree
    tree=$(list_files runtime | cksum)
    file_faults --sample 3 --seed "${tree%% *}"
}

# All cases are slow, because a running member finds a flipped bit only after a minute.
gate_corruption() {
    need_server
    isolate
    local deleted='^(table|active segment|identity): (delete|truncate), (running|stopping)'
    timeout 1200 server/tests/faults/corruption.py "$quorate" \
        "$deleted|value: flip, (stopped|purged)|live value: delete, stop|emptied|lagging"
}

# QUORATE_CASES has the seeds of the orders, where 0 is the manual's.
gate_life() {
    need ip iproute2
    need curl curl
    need openssl openssl
    need etcdctl etcd-client
    need_prometheus
    need_release
    need_release_source
    need_server
    local seed
    for seed in ${QUORATE_CASES:-0 1 2 3}; do
        as_root env PATH="$PATH:/usr/sbin" timeout --kill-after 10 1800 server/tests/life/run \
            "$quorate" "${old_programs:?}/quorate" "${old_source:?}" --seed "$seed" \
            &>"$scratch/life" || fail "seed $seed: $(cat "$scratch/life")"
        grep '^ok life' "$scratch/life"
    done
}

gate_networks() {
    need tc iproute2
    need nft nftables
    need socat socat
    need_clientv3
    need curl curl
    need openssl openssl
    need_server
    isolate
    server/tests/faults/networks.py "$quorate"
    server/tests/interop/openssl/server_names.py "$quorate"
}

gate_encryption() {
    need fscrypt fscrypt
    need_mkfs
    need_server
    isolate
    as_root timeout 300 unshare --mount server/tests/faults/encryption.py "$quorate"
}

gate_small_disks() {
    need_tests
    isolate
    timeout 600 server/tests/faults/small_disk.py "$quorate" 64 1
    timeout 600 server/tests/faults/small_disk.py "$quorate" 64 3
    ignored_tests server it ctl::doctor
}

# The peaks of a debug build say nothing about the product's.
gate_small_memory() {
    need_optimized quorate quoratectl
    timeout 1200 server/tests/faults/small_memory.py "$optimized/quorate"
}

# Needs a kernel with btrfs.
gate_btrfs() {
    PATH=$PATH:/usr/sbin need mkfs.btrfs btrfs-progs
    need_server
    as_root timeout 600 unshare --mount server/tests/faults/btrfs.py "$quorate"
}

# Not isolated, since the script downloads the clients. No other gate opens a port beside it.
gate_published_clients() {
    need npm npm
    need_server
    start_cluster 1
    server/tests/clients/run "$url"
    stop_cluster
}

gate_discovery() {
    need etcd etcd-server
    PATH=$PATH:/usr/sbin need dnsmasq dnsmasq-base
    need_server
    isolate
    as_root timeout 600 server/tests/domains/run "$quorate"
}

gate_manual_examples() {
    need curl curl
    need openssl openssl
    need_server
    isolate
    server/tests/tour/metrics_page.py "$quorate"
    server/tests/tour/run "$quorate" >"$scratch/tour" 2>&1 || fail "$(cat "$scratch/tour")"
    tail -n 1 "$scratch/tour"
}

gate_browser() {
    need chromium chromium
    need_server
    isolate
    timeout 600 server/tests/eventsource/run "$quorate"
}

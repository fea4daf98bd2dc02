# shellcheck shell=bash
# One function per gate. Gates that start a server use the binary that `tests` builds.

release=db3e498
# A CI machine may provide recorded etcd responses and sample programs here.
external=${QUORATE_TEST_DATA:-../shared}

gate_format() {
    cargo fmt --version || rustup component add rustfmt
    cargo fmt --all --check
}

gate_mutants_apply() {
    local patch
    for patch in sim/mutants/*.patch; do
        git apply --check "$patch" || fail "$patch no longer applies; update it"
    done
}

# Scripts that were in the release are exempt.
gate_lint_scripts() {
    need_python 'ruff>=0.14,<0.15' 'mypy>=1.18,<2'
    need shellcheck shellcheck
    shellcheck --external-sources --check-sourced .ci/run
    local file
    git diff --name-only --diff-filter=A "$release" -- ':!fuzz/corpus' | while read -r file; do
        case "$file:$(head -c 24 "$file" | tr -cd '[:print:]')" in
        *.py:* | *:#!*python*)
            ruff check --quiet --no-cache "$file"
            [[ $file == */tests/* ]] || mypy --strict --cache-dir "$scratch/mypy" "$file"
            ;;
        *:#!/*sh*) shellcheck "$file" ;;
        esac
    done
}

gate_lint() {
    cargo clippy --version || rustup component add clippy
    cargo clippy --workspace --all-targets --locked -- -D warnings
}

# The released benches and fuzz crates must compile against today's libraries.
gate_released_api() {
    mkdir "$scratch/released"
    cp -a Cargo.* README.md core runtime server sim "$scratch/released"
    git archive "$release" benches fuzz | tar -xm -C "$scratch/released"
    # Four matches on the append-only MessageBody, Payload and Operation need a wildcard arm.
    sed -i -e '88a _ => {}' -e '132a _ => payload.clone(),' "$scratch/released/fuzz/src/raft/forge.rs"
    sed -i '405a _ => {}' "$scratch/released/fuzz/src/raft/member.rs"
    sed -i '61a _ => {}' "$scratch/released/fuzz/src/numbers.rs"
    cargo check --manifest-path "$scratch/released/Cargo.toml" --target-dir target \
        -p quorate-benches -p quorate-fuzz --all-targets
}

gate_tests() {
    cargo test --locked
}

gate_rustdoc() {
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
}

# Property X2: debug and optimized builds produce the same traces.
gate_determinism() {
    cargo build --profile ci --locked -p quorate-sim
    cargo test --locked --test seeds -- --ignored
}

# The seeds change with the committed core and simulator, so a local run predicts CI's.
gate_sweep() {
    local seeds=${QUORATE_SEEDS:-2000} trees base
    trees=$(git rev-parse HEAD:core HEAD:sim | cksum)
    base=${QUORATE_SEED_BASE:-${trees%% *}}
    echo "$seeds seeds from $base"
    cargo run --profile ci --locked -p quorate-sim -- sweep --seeds "$seeds" --from "$base"
}

run_cases() {
    timeout 300 "$external/conformance/run" --url "$url" "$external/conformance/$1"
}

gate_conformance() {
    if [ ! -x "$external/conformance/run" ]; then
        echo "skipped: no conformance cases in $external; see server/testdata for similar ones"
        return
    fi
    need_python 'prometheus_client>=0.20,<1'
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

gate_process_faults() {
    local faults=(target/debug/examples/process-faults --server "$quorate") status=0
    "${faults[@]}" --seconds 60
    "${faults[@]}" --seconds 60 --stale-reads >"$scratch/stale" 2>&1 || status=$?
    ((status == 1)) || fail "stale reads were not detected: $(cat "$scratch/stale")"
}

gate_networks() {
    need tc iproute2
    need nft nftables
    need curl curl
    server/tests/network/run "$quorate"
}

gate_small_disks() {
    need ip iproute2
    timeout 600 server/tests/small_disk.py "$quorate" 64 1
    timeout 600 server/tests/small_disk.py "$quorate" 64 3
    cargo test --locked --test it -- --ignored ctl::doctor
}

gate_etcdctl() {
    need etcd etcd-server
    need etcdctl etcd-client
    server/tests/etcdctl/run "$quorate"
}

gate_etcd_import() {
    need etcd etcd-server
    server/tests/import/compare.py "$(dirname "$quorate")" --seeds 1
}

gate_published_clients() {
    need npm npm
    local samples
    samples=$(grep -ls "require('node-etcd')" "$external"/seeds/*.txt | head -n 1 || true)
    start_cluster 1
    server/tests/clients/run "$url" "$samples"
    stop_cluster
}

gate_discovery() {
    need etcd etcd-server
    timeout 600 server/tests/domains/run "$quorate"
}

gate_manual_examples() {
    need curl curl
    need openssl openssl
    server/tests/tour/run "$quorate" >"$scratch/tour" 2>&1 || fail "$(cat "$scratch/tour")"
    tail -n 1 "$scratch/tour"
}

gate_browser() {
    need chromium chromium
    timeout 600 server/tests/eventsource/run "$quorate"
}

# Not run by default: builds the released server and runs it in clusters with today's.
gate_upgrade() {
    if [ -z "${QUORATE_OLD_BINARY:-}" ]; then
        git archive --prefix old/ "$release" | tar -x -C "$scratch"
        cargo build --locked --manifest-path "$scratch/old/Cargo.toml" -p quorate
        export QUORATE_OLD_BINARY=$scratch/old/target/debug/quorate
    fi
    cargo test --locked --test it -- --ignored upgrade::
}

# Not run by default: installs from packages and from git, and tries both copies.
gate_install() {
    local install=(cargo install --debug --target-dir "$PWD/target") crate quorate
    # Reuse the dependencies that the tests built, and skip optimization.
    install+=(--config 'profile.dev.debug="line-tables-only"')
    install+=(--config profile.dev.package.quorate-core.opt-level=0)
    cargo package --no-verify -p quorate-core -p quorate-runtime -p quorate
    for crate in quorate-core quorate-runtime quorate; do
        mkdir "$scratch/$crate"
        tar -xmf target/package/"$crate"-[0-9]*.crate -C "$scratch/$crate" --strip-components 1
    done
    "${install[@]}" --locked --root "$scratch/from-package" --path "$scratch/quorate" \
        --config "patch.crates-io.quorate-core.path='$scratch/quorate-core'" \
        --config "patch.crates-io.quorate-runtime.path='$scratch/quorate-runtime'"
    "${install[@]}" --locked --root "$scratch/from-git" --git "file://$PWD" quorate
    for quorate in "$scratch"/from-{package,git}/bin/quorate; do
        start_cluster 1
        curl -fsS -X PUT "$url/v2/keys/installed" -d value=yes
        "${quorate}ctl" --endpoints "$url" get /installed | grep -x yes
        stop_cluster
    done
}

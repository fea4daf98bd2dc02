# shellcheck shell=bash
# Gates that check compatibility with the last release.

release=eb0e7c5b
earlier_releases=(9cb0e16a 5c324b6d 31e47ec0 b0e18c17 0c427947 db3e498)
published=(quorate-core quorate-runtime quorate-sim quorate)
# Published because those depend on them. Only what they re-export is stable.
inner_crates=(quorate-{util,tls,storage,proto,client,backup,config,health,load})
# Those that the last release has too.
released_inner_crates=(quorate-{util,tls,storage,proto,client,backup,load})
# Hidden modules of the server that only the tests and the benchmarks use.
internal=(backup client load usage v3)

# The released benches and fuzz crates must compile, unedited, against today's libraries.
gate_released_api() {
    mkdir "${scratch:?}/released"
    cp -a Cargo.* README.md core docs runtime server sim "$scratch/released"
    git archive "$release" benches fuzz | tar -xm -C "$scratch/released"
    # The last two packages select the features with which `lint` has checked the dependencies.
    cargo check --manifest-path "$scratch/released/Cargo.toml" --target-dir target \
        --all-targets -p quorate-benches -p quorate-fuzz -p quorate-harness -p quorate-testing
}

old_tree=$scratch/old

unpack_release() {
    rm -rf "$old_tree"
    mkdir -p "$old_tree"
    git archive "$release" | tar -xm -C "$old_tree"
}

# old_cargo COMMAND ARGUMENT...: runs cargo on the release, with its results in $old_tree/target.
# It shares this checkout's compiled dependencies. The profile differs for the crates on which all
# others of the release depend, or cargo could mistake their artifacts for those of this checkout.
old_cargo() {
    local crate options=("${dev_profile[@]:?}")
    options+=(--config profile.dev.package.quorate-core.opt-level=0)
    for crate in quorate-{core,util,tls,proto,harness} tonic-prost-build; do
        ! grep -qxF "name = \"$crate\"" "$old_tree/Cargo.lock" ||
            options+=(--config "profile.dev.package.$crate.codegen-units=64")
    done
    CARGO_BUILD_BUILD_DIR=$PWD/target cargo "$1" --locked --manifest-path "$old_tree/Cargo.toml" \
        --target-dir "$old_tree/target" "${options[@]}" "${@:2}"
}

# describe_api COMMAND...: makes a `cargo doc` command write JSON for all published crates.
describe_api() {
    # Only rustdoc gets unstable options. In cargo's environment, the variable rebuilds everything.
    cat >"$scratch/rustdoc" <<'END'
#!/bin/sh
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
END
    chmod +x "$scratch/rustdoc"
    local flags='-Zunstable-options --output-format=json --cap-lints=allow'
    flags+=' --document-private-items --document-hidden-items'
    RUSTDOC=$scratch/rustdoc RUSTDOCFLAGS=$flags "$@" --lib --no-deps \
        "${published[@]/#/--package=}" "${inner_crates[@]/#/--package=}"
}

# with_inner_crates DIRECTORY CRATE INNER-CRATE...: prints a crate's JSON with that of the others.
with_inner_crates() {
    local files=("${@:2}")
    files=("${files[@]//-/_}")
    files=("${files[@]/%/.json}")
    files=("${files[@]/#/$1/}")
    python3 .ci/inline_crates.py "${files[@]:1}" <"${files[0]}"
}

describe_released_api() {
    local inner_crates=("${released_inner_crates[@]}")
    unpack_release
    describe_api old_cargo doc
    mkdir "$1"
    cp "$old_tree"/target/doc/*.json "$1"
}

# An optimized build would take several times as long as all the checks.
from_crates_io() {
    cargo install --quiet --locked --debug --root "$@" --config profile.dev.debug=false \
        --config 'profile.dev.package."*".opt-level=0'
}

gate_semver() {
    # This version must read the JSON format of the toolchain's rustdoc.
    local version=0.47.0 baseline crate status=0
    baseline=api-$release-$(rustc --version | cut -d ' ' -f 2)
    cached "cargo-semver-checks-$version" from_crates_io "cargo-semver-checks@$version"
    cached "$baseline" describe_released_api
    describe_api cargo doc --locked
    for crate in "${published[@]}"; do
        echo "$crate"
        with_inner_crates "${tools:?}/$baseline" "$crate" "${released_inner_crates[@]}" |
            python3 .ci/unhide.py "${internal[@]}" >"$scratch/old.json"
        with_inner_crates target/doc "$crate" "${inner_crates[@]}" |
            python3 .ci/unhide.py >"$scratch/new.json"
        "$tools/cargo-semver-checks-$version/bin/cargo-semver-checks" semver-checks \
            --release-type minor --baseline-rustdoc "$scratch/old.json" \
            --current-rustdoc "$scratch/new.json" || status=1
    done
    ((status == 0)) || fail "the API of $release is broken; see docs/contributing.md#compatibility"
}

# build_release DIRECTORY COMMIT: builds the programs of a release before the last.
build_release() {
    local release=$2 programs=(quorate) program
    unpack_release
    # An example makes cargo select the features that the tests have already built.
    mkdir -p "$1" "$old_tree/server/examples"
    printf '//! Empty.\nfn main() {}\n' >"$old_tree/server/examples/empty.rs"
    # The gates of machines.sh install the package of this release.
    [ "$release" != 5c324b6d ] || programs+=(quoratectl)
    old_cargo build --workspace --example empty "${programs[@]/#/--bin=}"
    for program in "${programs[@]}"; do
        cp "$old_tree/target/debug/$program" "$1"
    done
}

# build_last_release DIRECTORY: builds its server, and its tests in DIRECTORY/tree.
build_last_release() {
    local old_tree=$1/tree name program
    need jq jq
    unpack_release
    # This test compares `--version` with that of the tested package, which is today's.
    sed -i 's/env!("CARGO_PKG_VERSION")/\&std::env::var("TESTED_VERSION").unwrap()/' \
        "$old_tree/server/tests/smoke/process.rs"
    # Core has a test `it` too. Many tests run a server in their own process, and need some speed.
    old_cargo build --workspace --exclude quorate-core-testing --test it --test smoke \
        --bin process-faults --example trouble_client \
        --config profile.dev.package.quorate-core.opt-level=1 \
        --config profile.dev.package.quorate-sim.opt-level=0 \
        --message-format json-render-diagnostics >"$scratch/artifacts"
    jq -r 'select(.target.kind == ["test"]) | "\(.target.name) \(.executable)"' \
        "$scratch/artifacts" | while read -r name program; do
        cp "$program" "$old_tree/target/debug/test-server-$name"
    done
    grep -qF "$old_tree/target/debug/quorate" "$old_tree/target/debug/test-server-smoke" ||
        fail "the tests run other programs"
    cp "$old_tree"/target/debug/quorate{,ctl} "$1"
    # Its gates would build its own programs over today's. One hashes the tree with git.
    echo 'build_once() { :; }' >>"$old_tree/.ci/programs.sh"
    git init --quiet "$old_tree"
}

# need_release COMMIT: builds that release once, and sets $old_programs to its directory.
need_release() {
    if [ "$1" = "$release" ]; then
        cached "release-$1" build_last_release
    else
        cached "release-$1" build_release "$1"
    fi
    old_programs=$tools/release-$1
}

# Runs the released server in clusters with today's.
gate_upgrade() {
    [ -n "${QUORATE_OLD_BINARY:-}" ] || need_release "$release"
    local old=${QUORATE_OLD_BINARY:-$old_programs/quorate}
    need_mkfs
    need_fault_injectors
    need_tests
    isolate
    QUORATE_OLD_BINARY=$old ignored_tests server it upgrade:: --skip a_purge_is_refused \
        --skip a_demotion_waits
    process_faults --seconds 45 --old-server "$old"
}

# QUORATE_CASES has the commits of the releases to try.
gate_upgrade_from_earlier() {
    local commit commits skipped
    read -ra commits <<<"${QUORATE_CASES:-${earlier_releases[*]}}"
    for commit in "${commits[@]}"; do
        need_release "$commit"
    done
    need_tests
    isolate
    for commit in "${commits[@]}"; do
        echo "from $commit"
        case $commit in
        # Cluster format 1 has no learners.
        db3e498) skipped=(--skip a_demotion_waits) ;;
        0c427947) skipped=() ;;
        # All later releases can purge.
        *) skipped=(--skip a_purge_is_refused) ;;
        esac
        need_release "$commit"
        QUORATE_OLD_BINARY=$old_programs/quorate ignored_tests server it upgrade:: "${skipped[@]}"
    done
}

# Enters the release's tree, with today's programs where its tests and scripts look for their own.
enter_released_tests() {
    # The old programs may be hard links to files in the build directory.
    cp --remove-destination "$quorate"{,ctl} "$old_programs/tree/target/debug"
    TESTED_VERSION=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
    export QUORATE_BINARY=target/debug/quorate TESTED_VERSION
    unset CARGO_TARGET_DIR
    cd "$old_programs/tree" || exit
}

listed_failures=$PWD/.ci/released-failures.txt

# Compares the names in $scratch/failed with those that are listed for the current gate.
expect_listed_failures() {
    ! awk '/^[^#]/ && NF < 3' "$listed_failures" | grep . || fail "these lines give no reason"
    awk -v gate="${gate:?}" -v part="${QUORATE_CASES:-}" \
        '$1 == gate && (part == "" || index($2, part)) { print $2 }' "$listed_failures" | sort |
        diff - <(sort "$scratch/failed") ||
        fail "tests marked > failed, and those marked < are listed in $listed_failures but did not"
}

# run_released_tests PROGRAM ARGUMENT...: adds the names of the tests that fail to $scratch/failed.
run_released_tests() {
    (cd server && "../target/debug/test-server-$1" "${@:2}" "${QUORATE_CASES:-}") |
        tee "$scratch/log" ||
        tac "$scratch/log" | sed -n '1,/^failures:$/s/^    //p' >>"$scratch/failed"
    grep '^test result: ' "$scratch/log" >>"$scratch/results" || fail "the test program crashed"
}

# The release's own tests, floods and soaks. QUORATE_CASES selects those whose name contains it.
gate_released_tests() {
    need_release "$release"
    need_server
    isolate
    enter_released_tests
    touch "$scratch/failed"
    run_released_tests smoke --test-threads 4
    run_released_tests it --test-threads 4
    run_released_tests it --ignored "${stress_tests[@]:?}"
    grep -qE ' [1-9][0-9]* (passed|failed);' "$scratch/results" || fail "no test matches"
    expect_listed_failures
}

# The release's own gates that start servers, but `dist`, which refuses programs of another version.
list_released_gates() {
    # shellcheck disable=SC2016 # The inner shell expands these.
    git show "$release:.ci/tiers.sh" |
        bash -c 'source /dev/stdin; printf "%s\n" "${server_gates[@]}" "${release_server_gates[@]}"' |
        grep -vx dist
}

# The release's `manual_examples` demands that its pages show every metric. This adds the new ones,
# and fails if a metric has lost its name, labels or type.
extend_released_manual() {
    local tree=$old_programs/tree
    git archive "$release" docs/metrics.md | tar -xm -C "$tree"
    cut -s -d '|' -f 2,3 "$tree/docs/metrics.md" >"$scratch/old-metrics"
    "$tree/server/tests/tour/metrics_page.py" "$quorate" --write
    ! grep -vxFf <(cut -s -d '|' -f 2,3 "$tree/docs/metrics.md") "$scratch/old-metrics" ||
        fail "these metrics have changed"
}

# name_failures GATE: prints GATE::TEST for each failure that Node's test runner names in the log,
# so that a listed test does not excuse the others. Without such names, it prints the gate.
name_failures() {
    sed -n "1,/^✖ failing tests:$/d; s/^✖ \(.*\) (.*)$/$1::\1/p" "$scratch/$1.log" |
        tr ' ' _ | grep . || echo "$1"
}

# QUORATE_CASES selects the gates whose name contains it.
gate_released_scripts() {
    local failed
    list_released_gates | grep -F "${QUORATE_CASES:-}" >"$scratch/gates" || fail "no gate matches"
    echo "running these gates of $release: $(xargs <"$scratch/gates")"
    need_release "$release"
    need_server
    extend_released_manual
    enter_released_tests
    touch "$scratch/failed-gates"
    # shellcheck disable=SC2016 # The inner shell expands these.
    xargs -r -a "$scratch/gates" -P "${server_jobs:?}" -n 1 bash -c '
        bash .ci/run --gate "$1" >"$0/$1.log" 2>&1 && echo "$1 passed" && exit
        printf "%s failed:\n%s\n" "$1" "$(tail -n 40 "$0/$1.log")"
        echo "$1" >>"$0/failed-gates"' "$scratch"
    while read -r failed; do
        name_failures "$failed"
    done <"$scratch/failed-gates" >"$scratch/failed"
    expect_listed_failures
}

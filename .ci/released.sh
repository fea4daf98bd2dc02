# shellcheck shell=bash
# Gates that check compatibility with the last release.

release=5c324b6d
published=(quorate-core quorate-runtime quorate-sim quorate)
# Published because those depend on them. Only what they re-export is stable.
inner_crates=(quorate-{util,tls,storage,proto,client,backup,load})
# Hidden modules of the server that only quoratectl, the tests and the benchmarks use.
internal=(backup client load usage v3)

# The released benches and fuzz crates must compile, unedited, against today's libraries.
gate_released_api() {
    mkdir "${scratch:?}/released"
    cp -a Cargo.* README.md core docs runtime server sim "$scratch/released"
    git archive "$release" benches fuzz | tar -xm -C "$scratch/released"
    cargo check --manifest-path "$scratch/released/Cargo.toml" --target-dir target \
        -p quorate-benches -p quorate-fuzz --all-targets
}

old_tree=$scratch/old

unpack_release() {
    rm -rf "$old_tree"
    mkdir "$old_tree"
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

# with_inner_crates DIRECTORY CRATE: prints a crate's JSON with that of the inner crates.
with_inner_crates() {
    local files=("$2" "${inner_crates[@]}")
    files=("${files[@]//-/_}")
    files=("${files[@]/%/.json}")
    files=("${files[@]/#/$1/}")
    python3 .ci/inline_crates.py "${files[@]:1}" <"${files[0]}"
}

describe_released_api() {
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
        with_inner_crates "${tools:?}/$baseline" "$crate" |
            python3 .ci/unhide.py "${internal[@]}" >"$scratch/old.json"
        with_inner_crates target/doc "$crate" | python3 .ci/unhide.py >"$scratch/new.json"
        "$tools/cargo-semver-checks-$version/bin/cargo-semver-checks" semver-checks \
            --release-type minor --baseline-rustdoc "$scratch/old.json" \
            --current-rustdoc "$scratch/new.json" || status=1
    done
    ((status == 0)) || fail "the API of $release is broken; see docs/contributing.md#compatibility"
}

build_released_server() {
    unpack_release
    # An example makes cargo select the features that the tests have already built.
    mkdir -p "$1" "$old_tree/server/examples"
    printf '//! Empty.\nfn main() {}\n' >"$old_tree/server/examples/empty.rs"
    old_cargo build --workspace --bin quorate --example empty
    cp "$old_tree/target/debug/quorate" "$1"
}

# Runs the released server in clusters with today's.
gate_upgrade() {
    local old=${QUORATE_OLD_BINARY:-$tools/quorate-$release/quorate}
    [ -n "${QUORATE_OLD_BINARY:-}" ] || cached "quorate-$release" build_released_server
    need_mkfs
    isolate
    QUORATE_OLD_BINARY=$old ignored_tests server it upgrade:: --skip a_purge_is_refused
    process_faults --seconds 45 --old-server "$old"
}

# upgrade_from RELEASE ARGUMENT...: tests the upgrade from an earlier release.
upgrade_from() {
    local release=$1
    cached "quorate-$release" build_released_server
    isolate
    QUORATE_OLD_BINARY=$tools/quorate-$release/quorate ignored_tests server it upgrade:: "${@:2}"
}

gate_upgrade_from_31e47ec0() {
    upgrade_from 31e47ec0 --skip a_purge_is_refused
}

gate_upgrade_from_b0e18c17() {
    upgrade_from b0e18c17 --skip a_purge_is_refused
}

gate_upgrade_from_0c427947() {
    upgrade_from 0c427947
}

gate_upgrade_from_db3e498() {
    upgrade_from db3e498
}

# build_released_tests DIRECTORY: unpacks the release there, and builds its test programs.
build_released_tests() {
    local old_tree=$1 program
    need jq jq
    unpack_release
    # Core has a test `it` too. Many tests run a server in their own process, and need some speed.
    program=$(old_cargo build --workspace --exclude quorate-core --test it --bin process-faults \
        --example trouble_client --config profile.dev.package.quorate-core.opt-level=1 \
        --config profile.dev.package.quorate-sim.opt-level=0 \
        --message-format json-render-diagnostics |
        jq -r 'select(.target.kind == ["test"]).executable')
    grep -qF "$1/target/debug/quoratectl" "$program" || fail "the tests run other programs"
    cp "$program" "$1/target/debug/test-server-it"
}

# Enters the release's tree, with today's programs where its tests and scripts look for their own.
enter_released_tests() {
    cached "tests-$release" build_released_tests
    # The old programs may be hard links to files in the build directory.
    cp --remove-destination "$quorate"{,ctl} "$tools/tests-$release/target/debug"
    unset QUORATE_BINARY
    cd "$tools/tests-$release" || exit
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

# run_released_tests ARGUMENT...: adds the names of the tests that fail to $scratch/failed.
run_released_tests() {
    (cd server && ../target/debug/test-server-it "$@" "${QUORATE_CASES:-}") | tee "$scratch/log" ||
        tac "$scratch/log" | sed -n '1,/^failures:$/s/^    //p' >>"$scratch/failed"
    grep '^test result: ' "$scratch/log" >>"$scratch/results" || fail "the test program crashed"
}

# The release's own tests, floods and soaks. QUORATE_CASES selects those whose name contains it.
gate_released_tests() {
    cached "tests-$release" build_released_tests
    isolate
    enter_released_tests
    touch "$scratch/failed"
    run_released_tests --test-threads 4
    run_released_tests --ignored "${stress_tests[@]:?}"
    grep -qE ' [1-9][0-9]* (passed|failed);' "$scratch/results" || fail "no test matches"
    expect_listed_failures
}

# The release's own default gates that start servers, but two: `upgrade` is about the release before
# it, and `dist` refuses programs of another version.
gate_released_scripts() {
    enter_released_tests
    sed -n '/^waiting_gates=(/,/^)/s/^    //p' .ci/run | grep -vxE 'dist|upgrade' |
        grep -F "${QUORATE_CASES:-}" >"$scratch/gates" || fail "no gate matches"
    touch "$scratch/failed"
    # shellcheck disable=SC2016 # The inner shell expands these.
    xargs -a "$scratch/gates" -P "${QUORATE_CI_JOBS:-2}" -n 1 bash -c '
        bash .ci/run --gate "$1" >"$0/$1.log" 2>&1 && echo "$1 passed" && exit
        printf "%s failed:\n%s\n" "$1" "$(tail -n 40 "$0/$1.log")"
        echo "$1" >>"$0/failed"' "$scratch"
    expect_listed_failures
}

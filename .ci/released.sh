# shellcheck shell=bash
# Gates that check compatibility with the last release.

release=31e47ec0
published=(quorate-core quorate-runtime quorate-sim quorate)
# Published because those depend on them. Only what they re-export is stable.
released_inner_crates=(quorate-{util,tls,proto,client,backup,load})
inner_crates=("${released_inner_crates[@]}" quorate-storage)
# Hidden modules of the server that only quoratectl, the tests and the benchmarks use.
internal=(backup client load v3)

# The released benches and fuzz crates must compile, unedited, against today's libraries.
gate_released_api() {
    mkdir "${scratch:?}/released"
    cp -a Cargo.* README.md core runtime server sim "$scratch/released"
    git archive "$release" benches fuzz | tar -xm -C "$scratch/released"
    cargo check --manifest-path "$scratch/released/Cargo.toml" --target-dir target \
        -p quorate-benches -p quorate-fuzz --all-targets
}

unpack_release() {
    rm -rf "$scratch/old"
    git archive --prefix old/ "$release" | tar -xm -C "$scratch"
}

# old_cargo COMMAND ARGUMENT...: runs cargo on the release, with its results in $scratch/old/target.
# It shares this checkout's compiled dependencies. The profile differs for core, and so for every
# crate of the release, or cargo would mistake their artifacts for those of this checkout.
old_cargo() {
    CARGO_BUILD_BUILD_DIR=$PWD/target cargo "$@" --locked \
        --manifest-path "$scratch/old/Cargo.toml" --target-dir "$scratch/old/target" \
        --config 'profile.dev.package."*".debug=false' \
        --config profile.dev.package.quorate-core.opt-level=0 \
        --config profile.dev.package.quorate-core.codegen-units=64
}

# describe_api COMMAND...: makes a `cargo doc` command write JSON for the published crates.
describe_api() {
    # Only rustdoc gets unstable options. In cargo's environment, the variable rebuilds everything.
    cat >"$scratch/rustdoc" <<'END'
#!/bin/sh
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
END
    chmod +x "$scratch/rustdoc"
    local flags='-Zunstable-options --output-format=json --cap-lints=allow'
    flags+=' --document-private-items --document-hidden-items'
    RUSTDOC=$scratch/rustdoc RUSTDOCFLAGS=$flags "$@" --lib --no-deps "${published[@]/#/--package=}"
}

# with_inner_crates DIRECTORY CRATE INNER...: prints a crate's JSON with that of the inner crates.
with_inner_crates() {
    local files=("${@:2}")
    files=("${files[@]//-/_}")
    files=("${files[@]/%/.json}")
    files=("${files[@]/#/$1/}")
    python3 .ci/inline_crates.py "${files[@]:1}" <"${files[0]}"
}

describe_released_api() {
    unpack_release
    describe_api old_cargo doc "${released_inner_crates[@]/#/--package=}"
    mkdir "$1"
    cp "$scratch"/old/target/doc/*.json "$1"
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
    describe_api cargo doc --locked "${inner_crates[@]/#/--package=}"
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

build_released_server() {
    unpack_release
    # An example makes cargo select the features that the tests have already built.
    mkdir -p "$1" "$scratch/old/server/examples"
    printf '//! Empty.\nfn main() {}\n' >"$scratch/old/server/examples/empty.rs"
    old_cargo build --workspace --bin quorate --example empty
    cp "$scratch/old/target/debug/quorate" "$1"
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

# Not run by default: the upgrades from the earlier releases.
gate_upgrade_from_b0e18c17() {
    upgrade_from b0e18c17 --skip a_purge_is_refused
}

gate_upgrade_from_0c427947() {
    upgrade_from 0c427947
}

gate_upgrade_from_db3e498() {
    upgrade_from db3e498
}

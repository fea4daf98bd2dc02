# shellcheck shell=bash
# Builds the last release, and tests the upgrade from it.

release=42133de8

# build_release DIRECTORY: builds the release's two programs.
#
# It shares this checkout's compiled dependencies. The profile differs for the crates on which all
# others of the release depend, or cargo could mistake their artifacts for those of this checkout.
build_release() {
    local tree=${scratch:?}/release crate options=("${dev_profile[@]:?}")
    mkdir -p "$1" "$tree"
    git archive "$release" | tar -xm -C "$tree"
    options+=(--config profile.dev.package.quorate-core.opt-level=1)
    for crate in quorate-{core,util,tls,proto,harness} tonic-prost-build; do
        options+=(--config "profile.dev.package.$crate.codegen-units=64")
    done
    # An example makes cargo select the features that the tests have already built.
    CARGO_BUILD_BUILD_DIR=$PWD/target cargo build --locked --manifest-path "$tree/Cargo.toml" \
        --target-dir "$tree/target" "${options[@]}" \
        --workspace --example trouble_client --bin quorate --bin quoratectl
    cp "$tree"/target/debug/quorate{,ctl} "$1"
}

# Builds the release once, unless QUORATE_OLD_BINARIES names the directory of its programs. Sets
# $old_programs to that directory.
need_release() {
    [ -n "${QUORATE_OLD_BINARIES:-}" ] || cached "release-$release" build_release
    old_programs=${QUORATE_OLD_BINARIES:-${tools:?}/release-$release}
}

# Sets $old_source to a directory with the release's manual and its units.
need_release_source() {
    old_source=${scratch:?}/release-source
    mkdir -p "$old_source"
    git archive "$release" docs server/dist | tar -x -C "$old_source"
}

# Runs the released server in clusters with today's, which must refuse it only if it is pinned below
# cluster format 5.
gate_upgrade() {
    need_release
    need_mkfs
    need_fault_injectors
    need_tests
    isolate
    QUORATE_OLD_BINARY=$old_programs/quorate ignored_tests server it upgrade::
    process_faults --seconds 45 --old-server "$old_programs/quorate"
}

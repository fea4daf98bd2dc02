# shellcheck shell=bash
# Gates for other platforms. Each compiles everything again.

# cross_cargo TARGET ARGUMENT...: runs cargo for another platform, in target/cross. If this Rust
# lacks that platform's standard library, it uses conda-forge's.
cross_cargo() {
    local PATH=$PATH version=1.94.0 host
    if [ ! -d "$(rustc --print target-libdir --target "$1")" ]; then
        host=$(rustc --print host-tuple)
        cached "rust-$version-$1" from_conda {rust,"rust-std-$host","rust-std-$1"}"=$version"
        PATH=${tools:?}/rust-$version-$1/bin:$PATH
    fi
    CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=cc \
        CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        cargo "${@:2}" --locked --target "$1" --target-dir target/cross
}

# Builds the arm64 programs, unless QUORATE_ARM64_BINARIES names a directory that has them.
need_arm64_binaries() {
    need qemu-aarch64 qemu-user
    need aarch64-linux-gnu-gcc crossbuild-essential-arm64
    [ -z "${QUORATE_ARM64_BINARIES:-}" ] || return 0
    cross_cargo aarch64-unknown-linux-gnu build --release -p quorate -p quorate-sim
    export QUORATE_ARM64_BINARIES=$PWD/target/cross/aarch64-unknown-linux-gnu/release
}

gate_arm64() {
    need_arm64_binaries
    need_fault_injectors
    need_server
    isolate
    python3 server/tests/interop/qemu/arm64.py "${quorate:?}" \
        "$QUORATE_ARM64_BINARIES/quorate" ${QUORATE_SEEDS:+"--seeds=$QUORATE_SEEDS"} \
        ${QUORATE_STEPS:+"--steps=$QUORATE_STEPS"}
}

# Makes a release for both architectures, and runs the arm64 image's programs on its libraries.
gate_dist_arm64() {
    need_arm64_binaries
    need dpkg-shlibdeps dpkg-dev
    need umoci umoci
    need_server
    local out=${scratch:?} root=$scratch/bundle/rootfs program
    server/dist/release --output "$out/release" "amd64=$(dirname "$quorate")" \
        "arm64=$QUORATE_ARM64_BINARIES"
    mkdir "$out/layout"
    tar -xf "$out"/release/*-arm64.oci.tar -C "$out/layout"
    umoci unpack --rootless --image "$out/layout:$(umoci list --layout "$out/layout")" "$out/bundle"
    for program in etcd etcdctl; do
        qemu-aarch64 -L "$root" "$root/usr/local/bin/$program" --version
    done
}

# Type-checks for macOS, with the tests. Compiling the C code of ring, zstd and mimalloc would need
# Apple's SDK. A check links nothing, so an empty override replaces their build scripts.
gate_macos() {
    need jq jq
    local target=aarch64-apple-darwin library overrides=()
    cargo metadata --locked --format-version 1 --filter-platform "$target" >"$scratch/metadata"
    for library in $(jq -r '.packages[].links // empty' "$scratch/metadata" |
        grep -E '^(ring_core_|zstd$|mimalloc$)'); do
        overrides+=(--config "target.$target.$library.rustc-link-lib=[]")
    done
    cross_cargo "$target" check --all-targets "${overrides[@]}" \
        --workspace --exclude quorate-fuzz --exclude quorate-benches
}

# Type-checks the programs with the oldest Rust that the packages claim.
gate_oldest_rust() {
    local version host
    version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
    host=$(rustc --print host-tuple)
    cached "rust-$version" from_conda "rust=$version" "rust-std-$host=$version"
    PATH=${tools:?}/rust-$version/bin:$PATH
    [[ $(rustc --version) == "rustc $version."* ]] || fail "rustc is not $version"
    cargo check --locked --package quorate --package quorate-sim --target-dir target/oldest-rust
}

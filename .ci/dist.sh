# shellcheck shell=bash
# Gates that build the release artifacts and run them in namespaces, as root.

# Changes PATH, which the gates declare local.
need_dist_tools() {
    need dpkg-shlibdeps dpkg-dev
    need umoci umoci
    need lintian lintian
    need groff groff-base
    need systemd-analyze systemd
    need ip iproute2
    need nft nftables
    need curl curl
    need_kube_apiserver
    need_coredns
    cached helm-4 from_conda kubernetes-helm=4
    cached kubernetes-node-1.34 from_conda kubernetes-node=1.34
    cached pyyaml-6 from_pypi 'pyyaml>=6,<7'
    PATH=${tools:?}/helm-4/bin:$tools/kubernetes-node-1.34/bin:$tools/pyyaml-6/bin:$PATH
}

# test_artifacts DIRECTORY 'TEST FLAG...'...: runs the tests at once, since they mostly wait.
test_artifacts() {
    local test words job jobs=() status=0
    for test in "${@:2}"; do
        read -ra words <<<"$test"
        as_root env PATH="$PATH:/usr/sbin" timeout --kill-after 10 1200 \
            "server/tests/dist/${words[0]}.py" "$1" "${words[@]:1}" &
        jobs+=("$!")
    done
    for job in "${jobs[@]}"; do
        wait "$job" || status=1
    done
    return "$status"
}

gate_dist() {
    local PATH=$PATH
    need_dist_tools
    need_server
    server/dist/build --binaries "$(dirname "${quorate:?}")" --output "${scratch:?}/dist"
    test_artifacts "$scratch/dist" packages 'chart --short' 'chart_upgrade --short'
}

# All cases, on the optimized artifacts. It leaves them in target/dist.
gate_dist_full() {
    local PATH=$PATH
    need_dist_tools
    rm -rf target/dist
    server/dist/build
    test_artifacts target/dist 'packages --optimized' chart chart_upgrade
}

# unpack_crates DIRECTORY: unpacks its crates in $scratch, and sets $patches to the options with
# which cargo takes them for those of the registry.
unpack_crates() {
    local file crate
    patches=()
    for file in "$1"/*.crate; do
        crate=${file##*/} && crate=${crate%-[0-9]*}
        mkdir "$scratch/$crate"
        tar -xmf "$file" -C "$scratch/$crate" --strip-components 1
        patches+=(--config "patch.crates-io.$crate.path='$scratch/$crate'")
    done
}

# list_release_profiles ARGUMENT...: prints how an install would compile each of our crates.
list_release_profiles() {
    RUSTC_BOOTSTRAP=1 cargo build --release -Zunstable-options --unit-graph "$@" |
        jq -r '.units[] | select(.target.name | startswith("quorate")) |
            "\(.target.name) \(.profile | [.opt_level, .overflow_checks])"' | sort
}

refuse_mixed_versions() {
    local mixed=${scratch:?}/mixed
    mkdir "$mixed"
    ln -s --relative "${quorate:?}" "$mixed/quorate"
    printf '#!/bin/sh\necho quoratectl version: 0.0.1\n' >"$mixed/quoratectl"
    chmod +x "$mixed/quoratectl"
    if server/dist/build --binaries "$mixed" --output "$mixed/output" 2>"$mixed/log"; then
        fail "programs of two versions were packaged"
    fi
    grep 'quoratectl has 0.0.1' "$mixed/log"
}

# Makes a release from the debug programs. Then it installs quorate from the Debian package, the
# crates and a git URL, outside the checkout, and tries each copy.
gate_packaging() {
    need dpkg-shlibdeps dpkg-dev
    need umoci umoci
    need curl curl
    need jq jq
    need_server
    local out=$scratch/release checkout=$PWD patches programs
    local options=("${dev_profile[@]:?}" --config profile.dev.package.quorate-core.opt-level=0)
    python3 .ci/tests/publishing.py
    refuse_mixed_versions
    server/dist/release --output "$out" "$(dpkg --print-architecture)=$(dirname "$quorate")"
    # The installations overwrite the programs in target/debug.
    rm -f "${run_directory:?}"/*.built
    cd "$out" || exit
    sha256sum --check --quiet SHA256SUMS
    diff <(ls -I SHA256SUMS) <(cut -d ' ' -f 3 SHA256SUMS) || fail "a file has no checksum"

    cd "$scratch" || exit
    unpack_crates "$out"
    dpkg-deb --extract "$out"/*.deb from-deb
    cargo install --locked --debug "${options[@]}" --root from-crates --path quorate "${patches[@]}"
    cargo install --locked --debug "${options[@]}" --root from-git --git "file://$checkout" quorate
    for programs in from-{deb/usr,crates,git}/bin; do
        "$checkout/.ci/smoke" "$programs"
    done
    list_release_profiles --manifest-path quorate/Cargo.toml "${patches[@]}" >packaged
    list_release_profiles --manifest-path "$checkout/Cargo.toml" --package quorate |
        diff - packaged || fail "the package of quorate has another profile than the checkout"
    # `quorate` depends on all other crates.
    cargo check "${options[@]}" --manifest-path quorate-testing/Cargo.toml "${patches[@]}"
}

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
    test_artifacts "$scratch/dist" packages kubeadm 'chart --short' 'chart_upgrade --short'
}

# All cases, on the optimized artifacts. It leaves them in target/dist.
gate_dist_full() {
    local PATH=$PATH
    need_dist_tools
    rm -rf target/dist
    server/dist/build
    test_artifacts target/dist 'packages --optimized' kubeadm chart chart_upgrade
}

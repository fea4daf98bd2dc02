# shellcheck shell=bash
# Gates that follow the manual in a QEMU VM.

# from_mmdebstrap DIRECTORY SUITE OPTION...: its mounts must not outlive an interrupted run.
from_mmdebstrap() {
    need mmdebstrap mmdebstrap
    mkdir "$1"
    as_root unshare --mount mmdebstrap --quiet "${@:3}" "$2" "$1/root" "$(debian_mirror)"
}

# guest_tree DIRECTORY SUITE PACKAGES: a system that boots, with the package etcd-server in /root.
# It needs no initrd, and tiny-initramfs is the quickest way to satisfy the kernel's dependency.
guest_tree() {
    # shellcheck disable=SC2016 # mmdebstrap sets $1.
    from_mmdebstrap "$1" "$2" --variant=apt --include="$3" \
        --include=linux-image-cloud-amd64,tiny-initramfs,systemd-sysv,libnss-systemd,dbus,kmod \
        --include=adduser,dropbear-bin,e2fsprogs,iproute2,sudo \
        --customize-hook='chroot "$1" env -C /root apt-get -qq download etcd-server'
}

# Debian 12's QEMU is slower, so this runs that of Debian 13 on its own libraries.
qemu_tree() {
    from_mmdebstrap "$1" trixie --variant=extract --include=qemu-system-x86
    local usr=$1/root/usr libraries=$1/root/usr/lib/x86_64-linux-gnu
    cat >"$1/qemu-system-x86_64" <<END
#!/bin/sh
exec "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$usr/bin/qemu-system-x86_64" \\
    -L "$usr/share/qemu" -L "$usr/share/seabios" "\$@"
END
    chmod +x "$1/qemu-system-x86_64"
}

# released_artifacts DIRECTORY: packs the programs of the last release.
released_artifacts() {
    local source=${scratch:?}/released
    need_release
    git clone --quiet --shared --no-checkout . "$source"
    git -C "$source" checkout --quiet "${release:?}"
    "$source/server/dist/build" --binaries "${old_programs:?}" --output "$1"
}

# in_guest TEST SUITE PACKAGES ARGUMENT...: QUORATE_ARTIFACTS names an output of server/dist/build,
# and QUORATE_CASES is a pattern for the cases to run. A gate may raise $guest_seconds.
in_guest() {
    local artifacts=${QUORATE_ARTIFACTS:-$scratch/dist} guest
    guest=guest-$2-$(cksum <<<"$3 $(declare -f guest_tree)" | cut -d ' ' -f 1)
    need ssh openssh-client
    need_mkfs
    cached qemu-10 qemu_tree
    cached "$guest" guest_tree "$2" "$3"
    if [ -z "${QUORATE_ARTIFACTS:-}" ] && [ ! -d "$artifacts" ]; then
        need_optimized quorate quoratectl
        server/dist/build --binaries "${optimized:?}" --output "$artifacts"
    fi
    as_root env PATH="${tools:?}/qemu-10:$PATH:/usr/sbin" timeout --kill-after 10 \
        "${guest_seconds:-3600}" "server/tests/dist/$1.py" "$artifacts" "$tools/$guest/root" \
        "${@:4}" --only="${QUORATE_CASES:-}"
}

container_packages=podman,crun,netavark,nftables,containerd,containernetworking-plugins,catatonit

gate_machines_systemd() {
    need_dist_tools
    if [[ the_production_page =~ ${QUORATE_CASES:-} ]]; then
        need_prometheus
        in_guest production bookworm libgcc-s1
        [ -z "${QUORATE_CASES:-}" ] || return 0
    fi
    cached "dist-$release" released_artifacts
    if [[ the_page_of_the_last_release =~ ${QUORATE_CASES:-} ]]; then
        need_release_source
        in_guest production_upgrade bookworm libgcc-s1 "$tools/dist-$release" "${old_source:?}"
        [ -z "${QUORATE_CASES:-}" ] || return 0
    fi
    in_guest systemd bookworm libgcc-s1 "$tools/dist-$release"
}

# Debian 13 has a newer systemd, and its etcd is 3.5.
gate_machines_systemd_257() {
    need_dist_tools
    cached "dist-$release" released_artifacts
    QUORATE_CASES=${QUORATE_CASES:-upgrade_the_package|swap} \
        in_guest systemd trixie "$container_packages" "$tools/dist-$release"
}

gate_machines_containers() {
    need_dist_tools
    in_guest containers trixie "$container_packages"
    in_guest docker trixie docker.io,docker-cli,docker-compose,curl,make
}

need_node_tools() {
    need_dist_tools
    need skopeo skopeo
    cached registry-2 from_debian bookworm docker-registry
    cached kubectl-1.34 from_conda kubernetes-client=1.34
    PATH=$tools/registry-2/usr/bin:$tools/kubectl-1.34/bin:$PATH
}

gate_machines_kubelet() {
    need_node_tools
    in_guest node trixie "$container_packages"
}

gate_machines_kubeadm() {
    need_node_tools
    need_etcd_3_5
    guest_seconds=7200 in_guest kubeadm trixie "$container_packages"
}

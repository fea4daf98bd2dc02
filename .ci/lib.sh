# shellcheck shell=bash
# Helpers for the gates: installing tools, and starting clusters on loopback.

# The `tests` gate builds this binary, with assertions on.
quorate=${QUORATE_BINARY:-target/debug/quorate}
scratch=$(mktemp -d)
servers=()
simulation=

cleanup() {
    [ -z "$simulation" ] || kill -- "-$simulation" 2>/dev/null || true
    if ((${#servers[@]})); then
        kill -KILL "${servers[@]}" 2>/dev/null || true
        tail -n 50 "$cluster"/log-*
    fi
    rm -rf "$scratch"
}
trap cleanup EXIT

fail() {
    echo "$*" >&2
    exit 1
}

as_root() {
    if ((EUID == 0)); then "$@"; else sudo "$@"; fi
}

# need PROGRAM PACKAGE: installs the Debian package if the program is missing.
need() {
    command -v "$1" >/dev/null && return
    local apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq)
    "${apt[@]}" update
    "${apt[@]}" install -y --no-install-recommends "$2" >/dev/null
}

# Downloads and builds are kept between runs. A tool's directory name includes its version.
tools=${XDG_CACHE_HOME:-$HOME/.cache}/quorate-ci

# cached NAME INSTALLER ARGUMENT...: runs `INSTALLER DIRECTORY ARGUMENT...` unless it has succeeded
# before. The directory is $tools/NAME.
cached() {
    local directory=$tools/$1
    mkdir -p "$tools"
    (
        flock 9
        [ ! -e "$directory/.installed" ] || exit 0
        rm -rf "$directory"
        "$2" "$directory" "${@:3}"
        touch "$directory/.installed"
    ) 9>"$directory.lock"
}

# Debian's python3 lacks ensurepip, which has no program for `need` to find.
need_venv() {
    python3 -c 'import ensurepip' 2>/dev/null || need ensurepip python3-venv
}

# need_python REQUIREMENT...: installs packages into a temporary environment on PATH.
need_python() {
    if [ ! -d "$scratch/python" ]; then
        need_venv
        python3 -m venv "$scratch/python"
        PATH=$scratch/python/bin:$PATH
    fi
    pip install --quiet --disable-pip-version-check "$@"
}

# start_cluster SIZE: starts a new cluster and sets $url to a follower, or to the only member.
start_cluster() {
    local urls member peers="" free
    cluster=$(mktemp -d -p "$scratch")
    free=$(python3 .ci/cluster.py urls "$((2 * $1))")
    read -ra urls <<<"$free"
    for ((member = 0; member < $1; member++)); do
        peers+="${peers:+,}m$member=${urls[member + $1]}"
    done
    for ((member = 0; member < $1; member++)); do
        "$quorate" --name "m$member" --data-dir "$cluster/$member" \
            --listen-client-urls "${urls[member]}" --advertise-client-urls "${urls[member]}" \
            --listen-peer-urls "${urls[member + $1]}" \
            --initial-advertise-peer-urls "${urls[member + $1]}" --initial-cluster "$peers" \
            --history-events 1000 2>"$cluster/log-$member" &
        servers+=("$!")
    done
    url=$(python3 .ci/cluster.py wait "${urls[@]:0:$1}")
}

# Stops the cluster. Every member must exit cleanly and in time.
stop_cluster() {
    local server
    kill -TERM "${servers[@]}"
    for server in "${servers[@]}"; do
        timeout 30 tail -s 0.1 --pid="$server" -f /dev/null || fail "process $server did not exit"
        wait "$server"
    done
    servers=()
}

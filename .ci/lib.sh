# shellcheck shell=bash
# Helpers for the gates: installing tools, and starting clusters on loopback.

scratch=$(mktemp -d)

cleanup() {
    [ -z "${launcher_PID:-}" ] || close_launcher || true
    rm -rf "$scratch"
}
trap cleanup EXIT

fail() {
    echo "$*" >&2
    exit 1
}

# not_checked REASON: ends a gate that has neither passed nor found a fault.
not_checked() {
    touch "${run_directory:?}/${gate:?}.unchecked"
    fail "not checked: $*"
}

as_root() {
    if ((EUID == 0)); then "$@"; else sudo "$@"; fi
}

# Downloads and builds are kept between runs. A tool's directory name includes its version.
tools=${XDG_CACHE_HOME:-$HOME/.cache}/quorate-ci
mkdir -p "$tools"

# need PROGRAM PACKAGE: installs the Debian package if the program is missing. The lock also keeps
# a gate from using a program that another one is still installing.
need() (
    flock 9
    command -v "$1" >/dev/null && exit
    apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq)
    "${apt[@]}" update
    "${apt[@]}" install -y --no-install-recommends "$2" >/dev/null
) 9>"$tools/apt.lock"

# Starts the current gate again in a network namespace that has only loopback, so that gates cannot
# take each other's ports. A gate calls this once it has its tools and programs.
isolate() {
    [ -z "${QUORATE_CI_ISOLATED:-}" ] || return 0
    need ip iproute2
    # shellcheck disable=SC2016 # The inner shell expands these.
    local enter=(unshare --net sh -ec 'PATH=/usr/sbin:/sbin:$PATH ip link set lo up; exec "$@"' sh)
    ((EUID == 0)) || enter=(sudo --preserve-env "${enter[@]}"
        setpriv --reuid "$EUID" --regid "$(id -g)" --init-groups env "HOME=$HOME" "PATH=$PATH")
    QUORATE_CI_ISOLATED=1 "${enter[@]}" bash .ci/run --gate "${gate:?}" "${run_directory:?}"
    exit
}

# cached NAME INSTALLER ARGUMENT...: runs `INSTALLER DIRECTORY ARGUMENT...` unless it has succeeded
# before. The directory is $tools/NAME.
cached() {
    local directory=$tools/$1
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

from_pypi() {
    need_venv
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

# need_python REQUIREMENT...: puts a Python environment with these packages on PATH.
need_python() {
    local name
    name=python-$(cksum <<<"$*" | cut -d ' ' -f 1)
    cached "$name" from_pypi "$@"
    PATH=$tools/$name/bin:$PATH
}

# launch COMMAND...: runs a command of server/tests/launcher, and sets $reply.
launch() {
    echo "$*" >&"${launcher[1]}"
    read -r reply <&"${launcher[0]}" || fail "the launcher failed to run: $*"
}

close_launcher() {
    local input=${launcher[1]} process=${launcher_PID:?}
    exec {input}>&-
    wait "$process"
}

# start_cluster SIZE: starts a new cluster and sets $url to a follower, or to the only member.
start_cluster() {
    coproc launcher { exec python3 server/tests/launcher "${quorate:?}"; }
    launch cluster "$1" --history-events=1000
    launch follower
    url=$reply
}

# Stops the cluster. Every member must exit cleanly and in time.
stop_cluster() {
    launch terminate
    close_launcher
}

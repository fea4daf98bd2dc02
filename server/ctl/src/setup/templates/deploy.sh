#!/usr/bin/env bash
# Deploys this directory from `quoratectl init`. `ssh NAME` must log in to that member as root.
# `quoratectl cert update` keeps your edits, and writes this script again if you delete it.
set -euo pipefail
shopt -s nullglob

packages=("$PWD"/quorate_*.deb)
# The data directory may be a link or a mount point, so only the files inside it are moved.
find_data='find /var/lib/quorate/ -mindepth 1 -maxdepth 1 ! -name lost+found'
# After some errors the other members still get their turn, and the script fails at its end.
status=0

usage() {
    cat <<END
usage: $0 [OPTION] [NAME...]

  [NAME...]        Copies the folders of these members or of all, and that of the backup
  --first-start    Sets up the machines of a new cluster, and starts it. This works only once
  --join NAME...   Sets up empty machines, and adds their members to the running cluster
  --replace NAME   Sets up an empty machine in the place of a lost one, and revokes the old keys
  --clear NAME...  Stops these members, and moves their data to /var/lib/quorate.XXXX

A machine that lacks quorate gets the package quorate_*.deb of the current directory.
END
}

main() {
    cd -- "$(dirname -- "$0")"
    local option='' name
    if [[ ${1:-} == -* ]]; then
        option=$1
        shift
    fi
    for name; do
        [[ $name == [[:alnum:]]* && $name != */* && -f $name/quorate.yaml ]] ||
            fail "$PWD has no folder of a member $name"
    done
    case $option:$# in
    :*) copy_all "$@" ;;
    --first-start:0) first_start ;;
    --join:[1-9]*) join_all "$@" ;;
    --replace:1) replace "$1" ;;
    --clear:[1-9]*) clear_all "$@" ;;
    --help:0) usage ;;
    *) usage >&2 && status=2 ;;
    esac
}

copy_all() {
    local name files=(*/quorate.yaml)
    (($#)) || set -- "${files[@]%/*}"
    for name; do
        copy "$name" || report "cannot copy the folder of $name"
    done
    if [ -e backup/env ] && ! diff -r backup /etc/quorate-backup &>/dev/null; then
        copy_backup || report "cannot copy the folder of the backup, or restart it"
    fi
}

# With a permit, an empty member forms a new cluster. So that this cannot happen again after the
# data is lost, each permit is marked as used here before it reaches its machine.
first_start() {
    local name permits=(*/first-start)
    set -- "${permits[@]%/*}"
    (($#)) || fail "this cluster has had its first start. If it is down, run: quoratectl doctor"
    for name; do
        prepare "$name"
        copy "$name"
    done
    for name; do
        mv "$name/first-start" "$name/first-start.used"
        sync "$name"
        on "$name" 'install -d -o quorate -g quorate -m 700 /var/lib/quorate &&
            touch /var/lib/quorate/first-start && systemctl enable --now --no-block quorate' ||
            report "create /var/lib/quorate/first-start on $name, and enable and start its service"
    done
    ((status == 0)) || return 0
    for name; do
        start "$name"
    done
}

join_all() {
    local name urls flags
    for name; do
        urls=$(peer_urls "$name")
        flags=(--peer-urls "$urls")
        ! is_standby "$name" || flags+=(--learner)
        prepare "$name"
        copy "$name"
        is_registered "$urls" || ctl member add "$name" "${flags[@]}"
        start "$name"
        is_standby "$name" || await_promotion "$name"
    done
}

replace() {
    local urls
    urls=$(peer_urls "$1")
    prepare "$1"
    # This comes first because it refuses a healthy member, which the revocation would cut off.
    is_registered "$urls" || ctl member replace "$1" --peer-urls "$urls"
    quoratectl cert revoke . "$1"
    copy "$1"
    copy_all
    start "$1"
}

clear_all() {
    local name
    for name; do
        # shellcheck disable=SC2016 # The member's shell expands the variable.
        on "$name" 'systemctl stop quorate && old=$(mktemp -d /var/lib/quorate.XXXX) &&
            mkdir -p /var/lib/quorate && '"$find_data"' -exec mv -t "$old" {} + &&
            { rmdir "$old" 2>/dev/null || echo "Moved the data to $old on $(uname -n)."; }' ||
            report "cannot stop $name, or move its data"
    done
}

# Installs the package if that is needed, and checks that the machine can take a new member.
prepare() {
    on "$1" true || fail "cannot log in with: ssh $1"
    if ! on "$1" 'command -v quorate' >/dev/null; then
        ((${#packages[@]} == 1)) ||
            fail "install quorate on $1, or run this in a directory with exactly one quorate_*.deb"
        ssh "$1" 'cat >quorate.deb && dpkg --install quorate.deb' <"${packages[0]}"
    fi
    # Without its configuration, the member would start a cluster of its own.
    on "$1" 'systemctl cat quorate |
        grep -qs "^[^#]*/etc/quorate/quorate.yaml" - /etc/default/quorate' ||
        fail "the service on $1 would not read /etc/quorate; install the current package there"
    on "$1" "test ! -d /var/lib/quorate || test -z \"\$($find_data)\"" ||
        fail "$1 has files in /var/lib/quorate. Only if no cluster needs them, run: $0 --clear $1"
}

copy() {
    tar -C "$1" -c --exclude first-start --owner root --group quorate --mode g+rX . |
        ssh "$1" 'mkdir -p /etc/quorate && tar -C /etc/quorate -xm --overwrite'
}

copy_backup() {
    install -D -g quorate-backup -m 640 -t /etc/quorate-backup backup/* &&
        systemctl try-restart --no-block quorate-backup
}

# Returns once the member serves clients.
start() {
    echo "Waiting for $1. Its log is: ssh $1 journalctl -u quorate"
    on "$1" 'systemctl enable --now quorate' || fail "$1 has failed to start"
}

# A new voter is a learner until it has caught up. `status` also fails because of other members.
await_promotion() {
    until { ctl status || true; } | tr -s ' ' | cut -d ' ' -f 1,3 |
        grep -xF -e "$1 follower" -e "$1 leader" >/dev/null; do
        sleep 1
    done
}

# Whether an interrupted run has already added a member with these URLs.
is_registered() {
    ctl member list | grep -F ", unstarted, , $1, " >/dev/null
}

is_standby() {
    grep -q '^# A standby:' "$1/quorate.yaml"
}

peer_urls() {
    sed -n 's/^initial-advertise-peer-urls:\([^#]*\).*/\1/p' "$1/quorate.yaml" |
        tr -d "][ \"'\r" | grep . ||
        fail "$1/quorate.yaml needs initial-advertise-peer-urls, with its value on the same line"
}

# shellcheck source=/dev/null
ctl() (
    [ ! -e root/env ] || . root/env
    quoratectl --api v3 "$@"
)

# on NAME COMMAND
on() {
    # shellcheck disable=SC2029 # The command is meant to be expanded here.
    ssh "$1" "$2" </dev/null
}

report() {
    echo "Error: $1" >&2
    status=1
}

fail() {
    report "$1"
    exit 1
}

main "$@"
exit "$status"

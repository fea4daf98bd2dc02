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
    cd -- "$(dirname -- "$(realpath -- "$0")")"
    local option='' name files=(*/quorate.yaml)
    ((${#files[@]})) || fail "$PWD has no folder of a member; keep this script in the directory"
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
        (check_file "$name" && check_machine "$name" && copy "$name") ||
            report "cannot copy the folder of $name"
    done
    if [ -e backup/env ] && ! diff -r backup /etc/quorate-backup &>/dev/null; then
        copy_backup || report "cannot copy the folder of the backup, or restart it"
    fi
}

# With a permit, an empty member forms a new cluster. So that this cannot happen again after the
# data is lost, each permit is marked as used here before it reaches its machine.
first_start() {
    local name marker permits=(*/first-start)
    for marker in */first-start.unconfirmed; do
        report_unconfirmed "${marker%/*}"
    done
    set -- "${permits[@]%/*}"
    (($#)) || fail "this cluster has had its first start. If it is down, run: quoratectl doctor"
    for name; do
        prepare "$name"
        copy "$name"
    done
    for name; do
        touch "$name/first-start.unconfirmed"
        mv "$name/first-start" "$name/first-start.used"
        sync "$name"
        if on "$name" 'install -d -o quorate -g quorate -m 700 /var/lib/quorate &&
            touch /var/lib/quorate/first-start && systemctl enable --now --no-block quorate'; then
            rm "$name/first-start.unconfirmed"
        else
            report_unconfirmed "$name"
        fi
    done
    ((status == 0)) || return 0
    for name; do
        start "$name"
    done
}

report_unconfirmed() {
    report "$1 may lack its permit. If the cluster has never run, create \
/var/lib/quorate/first-start on $1, and enable and start its service"
}

join_all() {
    local name urls flags
    for name; do
        urls=$(peer_urls "$name")
        if is_listed ", started, $name, $urls, " && has_role "$name" leader follower learner; then
            echo "$name has joined already."
        else
            flags=(--peer-urls "$urls")
            ! is_standby "$name" || flags+=(--learner)
            prepare "$name"
            register "$name" "$urls" add "$name" "${flags[@]}"
            copy "$name"
            start "$name"
        fi
        is_standby "$name" || await_promotion "$name"
    done
}

# A new voter is a learner until it has caught up. It serves already, so little is left of that.
await_promotion() {
    local deadline=$((SECONDS + 300))
    until has_role "$1" leader follower; do
        ((SECONDS < deadline)) ||
            fail "$1 is no voter after five minutes. Run quoratectl doctor, then this command again"
        sleep 1
    done
}

replace() {
    local urls
    urls=$(peer_urls "$1")
    ! has_role "$1" leader follower learner ||
        fail "$1 is running. Stop it to replace it, or run $0 without an option to copy the folders"
    prepare "$1"
    # This comes first because it refuses a healthy member, which the revocation would cut off.
    register "$1" "$urls" replace "$1" --peer-urls "$urls"
    quoratectl cert revoke . "$1"
    copy "$1"
    copy_all
    start "$1"
}

# register NAME URLS ARGUMENT...: runs `member` with these arguments, unless an earlier run has
# added the member. If that run had other URLs, which are still on the machine, it corrects them.
register() {
    local earlier id output
    ! is_listed ", unstarted, , $2, " || return 0
    earlier=$(deployed "$1" | setting initial-advertise-peer-urls)
    id=$(ctl member list | awk -F ', ' -v urls="$earlier" '$2 == "unstarted" && $4 == urls {
        print $1 }')
    [ -z "$id" ] || set -- "$1" "$2" update "$id" --peer-urls "$2"
    # It would advise settings that the member's folder already has.
    output=$(ctl member "${@:3}" 2>&1) || fail "${output#Error: }"
}

clear_all() {
    local name urls
    for name; do
        check_machine "$name"
        urls=$(setting advertise-client-urls <"$name/quorate.yaml")
        ! ctl --endpoints "$urls" endpoint health &>/dev/null ||
            fail "$name is serving. To clear it anyway, first run: ssh $name systemctl stop quorate"
    done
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
    check_file "$1"
    check_machine "$1"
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

# A member would refuse such a file only at its next restart. The dry run's other reasons are
# skipped, because they can concern this machine.
check_file() {
    local reasons
    reasons=$(quorate --config-file /dev/stdin --dry-run <"$1/quorate.yaml" 2>&1) || true
    reasons=$(grep -E '^reason: (/dev/stdin: |--[^ ]*: expected )' <<<"$reasons") || return 0
    reasons=${reasons//reason: /}
    fail "$1 would not start: ${reasons//\/dev\/stdin/$1/quorate.yaml}"
}

# A wrong entry in ~/.ssh/config must not give one member the keys of another.
check_machine() {
    local found
    found=$(deployed "$1" | setting name) || return 0
    [[ -z $found || $found == "$(setting name <"$1/quorate.yaml")" ]] ||
        fail "ssh $1 reaches the machine of $found; correct ~/.ssh/config. Only if no cluster \
lists $found any more, delete /etc/quorate there to reuse the machine"
}

# Prints the configuration that is on a member's machine, if any.
deployed() {
    on "$1" 'test ! -e /etc/quorate/quorate.yaml || cat /etc/quorate/quorate.yaml'
}

copy() {
    tar -C "$1" -c --exclude 'first-start*' --owner root --group quorate --mode g+rX . |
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

# has_role NAME ROLE...: `status` also fails because of other members.
has_role() {
    local role
    role=$({ ctl status 2>/dev/null || true; } | awk -v name="$1" '$1 == name { print $3 }')
    [[ " ${*:2} " == *" ${role:-none} "* ]]
}

is_listed() {
    ctl member list | grep -F "$1" >/dev/null
}

is_standby() {
    ascii <"$1/quorate.yaml" | grep '^# A standby:' >/dev/null
}

peer_urls() {
    setting initial-advertise-peer-urls <"$1/quorate.yaml" | grep . ||
        fail "$1/quorate.yaml needs initial-advertise-peer-urls, with its value on the same line"
}

# setting KEY: prints its value in the configuration on standard input.
setting() {
    ascii | sed -n "s/^$1:\([^#]*\).*/\1/p" | tr -d "][ \"'" | tail -n 1
}

# Drops what an editor may have added: a byte order mark, UTF-16's zeros, and carriage returns.
ascii() {
    LC_ALL=C tr -d '\000\r\200-\377'
}

# shellcheck source=/dev/null
ctl() (
    [ ! -e root/env ] || . root/env
    unset {ETCD,QUORATE}CTL_{WRITE_OUT,JSON}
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

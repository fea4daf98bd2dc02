#!/bin/sh
# The command `spare` of advice.txt, which runs etcd, clusters and other background processes.
#
# Member N is named mN, and has its data in spare/N. It listens on 127.0.1.N, on the ports that the
# main cluster has reserved. NAMES are numbers or other names, separated by commas.
#
#   reset SIZE          Kills all processes, deletes their data, and sets --initial-cluster.
#   start NAMES FLAGS   Starts or restarts members. `etcd` starts etcd instead.
#   run NAME COMMAND    Starts or restarts any command.
#   stop NAMES          Sends SIGTERM, and waits for the exit. `kill` sends SIGKILL.
#   log NAME TEXT       Waits for TEXT in the output since the last start, and prints that output.
#   ctl NAME ARGUMENTS  Runs quoratectl on one member.
#   has NAMES KEY VALUE Waits until each member serves reads, and checks the value.
#   fill NAMES          Waits until each member serves reads, and stores /data.
#   until COMMAND       Repeats a command until it succeeds, for at most 30 seconds.
#   url NAME            Prints the client URL. `peer` prints the peer URL.
set -eu

url() { echo "http://127.0.1.$1:${MAIN#*:}"; }
peer() { echo "http://127.0.1.$1:${MAIN_PEER#*:}"; }
ctl() (
    ETCDCTL_ENDPOINTS=$(url "$1")
    export ETCDCTL_ENDPOINTS
    shift
    exec quoratectl "$@"
)

poll() {
    deadline=$(($(date +%s) + 30))
    until "$@" >spare/poll 2>&1; do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            echo "timed out: $*"
            tail -n 8 spare/poll spare/*.log
            exit 1
        fi
        sleep 0.2
    done
    cat spare/poll
}

# signal SIGNAL NAME. A process has a .pid file only while it runs.
signal() {
    if pid=$(cat "spare/$2.pid" 2>/dev/null); then
        kill -s "$1" "$pid" 2>/dev/null || true
        poll test ! -e "spare/$2.pid"
    fi
}

# The time limit ends the processes that a failed row leaves behind.
run() {
    signal TERM "$1"
    files=spare/$1
    shift
    rm -f "$files.log"
    (
        # shellcheck disable=SC2016 # The inner shell expands these.
        env -u ETCDCTL_ENDPOINTS timeout -s KILL 180 \
            sh -c 'echo $$ >"$0.pid"; exec "$@" >"$0.log" 2>&1' "$files" "$@" || true
        rm "$files.pid"
    ) >/dev/null 2>&1 &
    until [ -e "$files.log" ]; do sleep 0.02; done
}

# member NUMBER PROGRAM FLAGS
member() {
    number=$1 program=$2 cluster=$(cat spare/cluster)
    shift 2
    run "$number" "$program" --name "m$number" --data-dir "spare/$number" \
        --listen-client-urls "$(url "$number")" --advertise-client-urls "$(url "$number")" \
        --listen-peer-urls "$(peer "$number")" --initial-advertise-peer-urls "$(peer "$number")" \
        ${cluster:+--initial-cluster "$cluster"} --heartbeat-interval 50 "$@"
}

action=$1
shift
case $action in
reset)
    for file in spare/*.pid; do signal KILL "$(basename "$file" .pid)"; done
    rm -rf spare
    mkdir spare
    for number in $(seq "$1"); do echo "m$number=$(peer "$number")"; done |
        paste -sd, >spare/cluster
    ;;
url | peer | ctl | run) "$action" "$@" ;;
until) poll "$@" ;;
log)
    poll grep -qF -e "$2" "spare/$1.log"
    cat "spare/$1.log"
    ;;
*)
    names=$(echo "$1" | tr , ' ')
    shift
    for name in $names; do
        case $action in
        start) member "$name" "$SERVER" --wal-segment-bytes 4MiB --disk-reserve-bytes 0 "$@" ;;
        etcd) member "$name" etcd --enable-v2 --strict-reconfig-check=false "$@" ;;
        stop) signal TERM "$name" ;;
        kill) signal KILL "$name" ;;
        fill)
            poll ctl "$name" --api v3 get /data
            ctl "$name" --api v3 put /data precious
            ;;
        has)
            poll ctl "$name" --api v3 get "$1" --print-value-only
            [ "$(cat spare/poll)" = "$2" ]
            ;;
        *) exit 2 ;;
        esac
    done
    ;;
esac

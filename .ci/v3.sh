# shellcheck shell=bash
# Gates that run real v3 clients.

interop=server/tests/interop

from_conda() {
    command -v micromamba >/dev/null || fail "micromamba is needed to install ${*:2}"
    micromamba create --quiet --yes --override-channels -c conda-forge --no-deps --prefix "$@"
}

from_npm() {
    npm install --silent --ignore-scripts --no-audit --no-fund --prefix "$@"
}

debian_mirror() {
    # shellcheck disable=SC2016 # apt expands the field.
    apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep '/debian/$' | sed -n 1p
}

# from_debian DIRECTORY SUITE PACKAGE...: unpacks packages of another suite, without changing the
# system's sources or packages.
from_debian() {
    local suite=$2 state=$scratch/apt-$2 package
    local apt=(apt-get -qq -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state/cache")
    mkdir -p "$1" "$state/lists/partial" "$state/cache"
    echo "deb $(debian_mirror) $suite main" >"$scratch/$suite.list"
    apt+=(-o "Dir::Etc::SourceList=$scratch/$suite.list" -o Dir::Etc::SourceParts=-)
    "${apt[@]}" update --error-on=any
    local packages=("${@:3}")
    (($# == 2)) || (cd "$state" && "${apt[@]}" download "${packages[@]/%//$suite}")
    for package in "${packages[@]}"; do
        dpkg-deb --extract "$state/$package"_*.deb "$1"
    done
}

# The next three functions change PATH. Gates declare it local, because others expect etcd 3.4.
need_etcd_3_5() {
    cached etcd-3.5 from_debian trixie etcd-server etcd-client
    PATH=$tools/etcd-3.5/usr/bin:$PATH
}

need_kube_apiserver() {
    need openssl openssl
    cached kubernetes-1.34 from_conda kubernetes-server=1.34
    PATH=$tools/kubernetes-1.34/bin:$PATH
}

need_coredns() {
    cached coredns-1 from_conda coredns=1
    PATH=$tools/coredns-1/bin:$PATH
}

need_clientv3() {
    need go golang-go
    # The package has no program for `need` to find.
    [ -d /usr/share/gocode/src/go.etcd.io/etcd ] || need clientv3 golang-etcd-server-dev
}

need_python_clients() {
    # python-etcd3's generated code needs an old protobuf.
    need_python 'grpcio==1.*' etcd3==0.12.0 'protobuf<3.21' 'etcd3gw==2.8.*' python-etcd==0.4.5
}

gate_lint_go() {
    need_clientv3
    local changes
    changes=$(gofmt -d server/tests)
    [ -z "$changes" ] || fail "$changes"
    GO111MODULE=off GOFLAGS='' GOPATH=/usr/share/gocode go vet ./server/tests/...
}

gate_kubernetes() {
    local PATH=$PATH
    need_kube_apiserver
    need_server
    isolate
    timeout 600 "$interop/kubernetes/api.py" "$quorate" --short
}

gate_kubernetes_incidents() {
    local PATH=$PATH
    need ip iproute2
    need_etcd_3_5
    need_kube_apiserver
    need_server
    isolate
    timeout 600 "$interop/kubernetes/outages.py" "$quorate"
    timeout 600 "$interop/kubernetes/runbook.py" "$quorate" --trials 2 --together 2
}

need_burst_clients() {
    need_clientv3
    need tc iproute2
    need npm npm
    cached npm-etcd3-1.1.2 from_npm etcd3@1.1.2
    need haproxy haproxy
    # Up to 1.80, gRPC's C core does not notice a raised limit on streams.
    cached grpclib-and-grpcio-1.80 from_pypi grpclib==0.4.9 'grpcio==1.80.*'
    need_python_clients
}

burst_libraries() {
    timeout 1800 "$tools/grpclib-and-grpcio-1.80/bin/python3" "$interop/bursts/libraries" "$@"
}

bursts() {
    NODE_PATH=$tools/npm-etcd3-1.1.2/node_modules timeout 3600 "$interop/bursts/run" "$@"
}

gate_bursts_full() {
    local PATH=$PATH:/usr/sbin
    need_burst_clients
    need_optimized quorate
    burst_libraries "${optimized:?}/quorate"
    bursts "${optimized:?}/quorate"
}

gate_v3_clients() {
    local PATH=$PATH:/usr/sbin
    need_etcd_3_5
    need_burst_clients
    need_coredns
    cached patroni-4.1 from_pypi 'patroni[etcd3,psycopg3]==4.1.*'
    need_server
    isolate
    timeout 600 "$interop/etcdctl/commands.py" "$quorate" --short
    NODE_PATH=$tools/npm-etcd3-1.1.2/node_modules timeout 600 \
        "$interop/libraries/libraries.py" "$quorate"
    bursts "$quorate" --memory 512 --bursts slow-gets large-puts streams
    burst_libraries "$quorate" --memory 512 --idle 300
    # Patroni depends on dnspython, which the CoreDNS test uses too.
    PATH=$tools/patroni-4.1/bin:$PATH
    timeout 600 "$interop/patroni/dcs.py" "$quorate"
    timeout 600 "$interop/coredns/records.py" "$quorate"
}

# go_sources_from_debian DIRECTORY SUITE PACKAGE: unpacks a Go library with those that it needs.
# The old protobuf is only an alternative, whose files would mix with those of the new one.
go_sources_from_debian() {
    local packages
    from_debian "$1" "$2"
    mapfile -t packages < <(apt-cache -o "Dir::State::Lists=$scratch/apt-$2/lists" \
        -o "Dir::Cache=$scratch/apt-$2/cache" -o Dir::State::Status=/dev/null \
        -o "Dir::Etc::SourceList=$scratch/$2.list" -o Dir::Etc::SourceParts=- \
        depends --recurse --important "$3" |
        grep -x 'golang-.*-dev' | grep -v protobuf-1-3)
    from_debian "$1" "$2" "${packages[@]}"
}

# The examples need Debian 13's client, for which Debian 12's Go is too old.
gate_recipes() {
    local PATH=$tools/go-1.26/go/bin:$tools/go-1.26/bin:$PATH:/usr/sbin
    export CGO_ENABLED=0 GO111MODULE=off GOFLAGS='' GOPATH=$tools/go-client-3.5/usr/share/gocode
    cached go-1.26 from_conda go=1.26
    cached go-client-3.5 go_sources_from_debian trixie golang-etcd-server-dev
    need_python_linters
    need_python etcd3==0.12.0 'protobuf<3.21' 'tenacity<7'
    need npm npm
    cached npm-etcd3-1.1.2 from_npm etcd3@1.1.2
    need_server
    isolate
    NODE_PATH=$tools/npm-etcd3-1.1.2/node_modules timeout 1200 \
        "$interop/recipes/recipes.py" "$quorate"
}

# client_trouble ARGUMENT...: QUORATE_TROUBLE_OPTIONS adds further arguments; see its `--help`.
client_trouble() {
    local options rust=${QUORATE_TROUBLE_CLIENT:-target/debug/examples/trouble_client}
    read -ra options <<<"${QUORATE_TROUBLE_OPTIONS:-}"
    need_etcd_3_5
    need_clientv3
    need ip iproute2
    need npm npm
    need strace strace
    cached npm-etcd3-1.1.2 from_npm etcd3@1.1.2
    need_python_clients
    [ -n "${QUORATE_TROUBLE_CLIENT:-}" ] || build_once build_server
    need_server
    isolate
    NODE_PATH=$tools/npm-etcd3-1.1.2/node_modules timeout 1800 \
        "$interop/trouble/run" "$quorate" "$rust" "$@" "${options[@]}"
}

gate_client_trouble() {
    local PATH=$PATH
    client_trouble --no-apiserver --troubles stalled-follower killed-leader
}

# The whole table of CONTRIBUTING.md#clients-under-faults.
gate_client_trouble_full() {
    local PATH=$PATH:/usr/sbin
    need_kube_apiserver
    need haproxy haproxy
    client_trouble
}

gate_etcdctl() {
    local PATH=$PATH
    need_etcd_to_migrate
    need_etcd_3_5
    need_server
    isolate
    PATH=$tools/etcd-3.4/usr/bin:$PATH "$interop/etcdctl/compare_v2.py" "$quorate"
    timeout 600 "$interop/etcdctl/compare_v3.py" "$quorate"
}

gate_v3_differential() {
    local PATH=$PATH
    need_etcd_3_5
    need_clientv3
    need_server
    isolate
    timeout 600 "$interop/etcd/differential.py" "$quorate" --requests 4000
}

need_etcd_to_migrate() {
    cached etcd-3.4 from_debian bookworm etcd-server etcd-client
    cached etcd-sid from_debian sid etcd-server etcd-client
}

# migrate ARGUMENT...: runs migration.py with etcd 3.4 and 3.5 at once, since it mostly waits.
migrate() {
    local test=(timeout 1800 "$interop/etcd/migration.py" "$quorate") older status=0
    "${test[@]}" "$tools/etcd-3.4/usr/bin/etcd" --seed 0 "$@" &
    older=$!
    "${test[@]}" "$tools/etcd-sid/usr/bin/etcd" --seed 101 "$@" || status=$?
    wait "$older"
    return "$status"
}

# swap_in_place ARGUMENT...: runs swap.py with etcd 3.5.
swap_in_place() {
    cached etcd-sid from_debian sid etcd-server etcd-client
    timeout 1200 "$interop/etcd/swap.py" "$quorate" "$tools/etcd-sid/usr/bin/etcd" "$@"
}

gate_migration() {
    local PATH=$PATH
    need_etcd_to_migrate
    need_etcd_3_5
    need_kube_apiserver
    need_server
    isolate
    migrate
    swap_in_place --seeds 2
    PATH=$tools/etcd-3.4/usr/bin:$PATH "$interop/etcd/import_v2.py" "$(dirname "$quorate")"
    timeout 600 "$interop/etcd/import_v3.py" "$quorate" --short
    timeout 600 "$interop/kubernetes/migration.py" "$quorate" --short
}

# with_old_and_new_etcd TEST ARGUMENT...: runs a test with etcd 3.4 and 3.5 at once.
with_old_and_new_etcd() {
    local test=(timeout 1800 "$interop/$1" "$quorate") older status=0
    "${test[@]}" "$tools/etcd-3.4/usr/bin/etcd" "${@:2}" &
    older=$!
    "${test[@]}" "$tools/etcd-sid/usr/bin/etcd" "${@:2}" || status=$?
    wait "$older"
    return "$status"
}

gate_move() {
    local PATH=$PATH
    need_etcd_to_migrate
    need_etcd_3_5
    need_kube_apiserver
    need_clientv3
    need_python 'patroni[etcd3,psycopg3]==4.1.*' 'etcd3gw==2.8.*'
    need_server
    need_optimized quorate quoratectl
    isolate
    with_old_and_new_etcd move/run
    # The load of these cases saturates a debug build or a busy machine, which undoes a switch.
    timeout 600 "$interop/move/run" "$optimized/quorate" "$(command -v etcd)" \
        --only twenty_switches_lose_and_repeat_nothing the_hold_with_few_and_many_connections
}

gate_permissions() {
    need_etcd_to_migrate
    need_server
    isolate
    with_old_and_new_etcd etcd/permissions.py
    with_old_and_new_etcd etcd/access.py
}

gate_continuous_backup() {
    cached seaweedfs-4.18 from_conda seaweedfs=4.18
    need_tests
    isolate
    PATH=$tools/seaweedfs-4.18/bin:$PATH ignored_tests server it \
        --exact backup::continuous::faults::restores_from_s3_equal_the_recorded_state
}

need_prometheus() {
    cached prometheus-2 from_debian trixie prometheus promtool
    PATH=$tools/prometheus-2/usr/bin:$PATH
}

gate_monitoring() {
    local PATH=$PATH
    need_etcd_3_5
    cached etcd-sid from_debian sid etcd-server etcd-client
    need openssl openssl
    need_prometheus
    need_python 'oteltest==0.*'
    need_server
    isolate
    timeout 600 "$interop/prometheus/monitoring.py" "$quorate"
    PATH=$tools/etcd-sid/usr/bin:$PATH timeout 600 "$interop/opentelemetry/tracing.py" "$quorate"
}

gate_certificate_chains() {
    local PATH=$PATH
    # Debian 13's etcd is built with an older Go, which ignores some violated name constraints.
    cached etcd-sid from_debian sid etcd-server etcd-client
    PATH=$tools/etcd-sid/usr/bin:$PATH
    cached aioquic-1 from_pypi 'aioquic>=1.2,<2'
    need_server
    isolate
    timeout 600 "$tools/aioquic-1/bin/python" "$interop/etcd/chains/compare.py" "$quorate"
}

# The full forms of the tests above.
gate_v3_full() {
    local PATH=$PATH test
    need_etcd_3_5
    need_clientv3
    need_kube_apiserver
    need_etcd_to_migrate
    need_server
    isolate
    for test in kubernetes/{api,runbook,migration} etcdctl/commands \
        etcd/{import_v3,differential}; do
        timeout 1800 "$interop/$test.py" "$quorate"
    done
    migrate --seeds 6
    swap_in_place --seeds 20
    with_old_and_new_etcd etcd/permissions.py --seeds 20
}

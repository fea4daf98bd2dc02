#!/usr/bin/env python3
"""Checks that kube-apiserver and etcdctl avoid a member that cannot keep up.

The members run on small volumes, in private mount and network namespaces.
"""

import contextlib
import ctypes
import errno
import json
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from apiserver import ApiServer, config_map, name_of
from launcher import (
    Cluster,
    argument_parser,
    enter_namespaces,
    equal,
    eventually,
    new_directory,
    open_stream,
    run,
    run_cases,
)

VOLUME_MIB = 96
FLAGS = ["--wal-segment-bytes=2MiB", "--disk-reserve-bytes=8MiB", "--checkpoint-bytes=2MiB"]
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT, WAIT_ALL = 17, 0x4206, 0x4207, 0x40000000
# Each kind has a watch of its own, and so some of them are on the impaired member.
KINDS = ["configmaps", "secrets", "serviceaccounts", "limitranges", "resourcequotas", "endpoints"]


def follower(api):
    leader = api.cluster.leader()
    return next(member for member in api.cluster.members if member is not leader)


def create_until_aside(api, maps, member):
    """Writes that were under way when the fault began may fail."""
    names = (f"early-{n}" for n in range(10_000))

    def is_aside():
        api.status("POST", maps, config_map(next(names)), timeout="1s")
        return "quorate_stepped_aside 1" in member.send("GET", "/metrics").text

    eventually("the member to step aside", is_aside)


def assert_unaffected(api, namespace, member, value=""):
    """Every write succeeds, every cache follows, and the member can still be examined."""
    base = f"/api/v1/namespaces/{namespace}"
    for n in range(30):
        api.call("POST", f"{base}/configmaps", config_map(f"m{n}", value))
    for kind in KINDS:
        api.call("POST", f"{base}/{kind}", {"metadata": {"name": "fresh"}})
    for kind in KINDS:
        query = {"resourceVersion": 0, "fieldSelector": "metadata.name=fresh"}

        def cached(path=f"{base}/{kind}", query=query):
            is_ready = api.status("GET", path, **query) == 200
            return is_ready and api.call("GET", path, **query)["items"]

        equal([name_of(item) for item in eventually(f"the cache of {kind}", cached)], ["fresh"])
    etcdctl = ["etcdctl", "--dial-timeout=30s", "--command-timeout=60s", "--endpoints"]
    for n in range(6):
        run(*etcdctl, api.cluster.endpoints, "put", f"/{namespace}/{n}", "x")
    [status] = json.loads(run(*etcdctl, member.url, "endpoint", "status", "-wjson").stdout)
    equal(status["Endpoint"], member.url)
    equal([member.send("GET", path).status for path in ("/livez", "/admin/status")], [200, 200])
    equal(member.send("GET", "/readyz").status, 503)


def assert_returns(member):
    eventually("the member to serve again", lambda: member.send("GET", "/readyz").status == 200)
    member.call("kv/put", key="eA==")


def full_disk(api, volumes):
    api.config_maps("full")
    member = follower(api)
    filler = volumes / member.name / "filler"
    with filler.open("wb", buffering=0) as file:
        try:
            for _ in range(VOLUME_MIB + 1):
                file.write(bytes(1 << 20))
        except OSError as error:
            equal(error.errno, errno.ENOSPC)
    try:
        # These writes exceed what the member can take from its reserve.
        assert_unaffected(api, "full", member, "x" * 250_000)
        member.expect("its disk is full, and it has fallen behind")
    finally:
        filler.unlink()
    assert_returns(member)


@contextlib.contextmanager
def stopped_wal_thread(member):
    threads = Path(f"/proc/{member.child.pid}/task").glob("*/comm")
    [thread] = [int(comm.parent.name) for comm in threads if comm.read_text() == "quorate-log\n"]
    ptrace = ctypes.CDLL(None).ptrace
    for request in (PTRACE_SEIZE, PTRACE_INTERRUPT):
        equal(ptrace(request, thread, None, None), 0)
    os.waitpid(thread, WAIT_ALL)
    try:
        yield
    finally:
        ptrace(PTRACE_DETACH, thread, None, None)


def stalled_disk(api, _volumes):
    maps, member = api.config_maps("stalled"), follower(api)
    with stopped_wal_thread(member):
        url = f"{member.url}/v2/keys/k?wait=true&stream=true"
        moves = {"X-Quorate-Failover": "immediate"}
        stream = open_stream("GET", url, headers=moves)
        equal(stream.status, 200)
        create_until_aside(api, maps, member)
        assert b"watch again with waitIndex" in stream.read()
        for path in ("/v2/keys/k", "/v2/keys/k?wait=true"):
            response = member.send("GET", path, headers=moves)
            assert response.status == 503 and "stepped aside" in response.text, response
        equal(member.send("GET", "/v2/keys/?quorum=false").status, 200)
        assert_unaffected(api, "stalled", member)
    assert_returns(member)


def partition(api, _volumes):
    maps, member = api.config_maps("partition"), api.cluster.leader()
    # A member dials from another port than it listens on.
    sockets = run("ss", "-Hunap").stdout.splitlines()
    own = [line.split()[3] for line in sockets if f"pid={member.child.pid}," in line]
    ports = {address.rsplit(":", 1)[1] for address in own}
    rules = [
        ("pref", "1", "ipproto", "udp", end, port, "blackhole")
        for port in ports
        for end in ("sport", "dport")
    ]
    for rule in rules:
        run("ip", "rule", "add", *rule)
    try:
        create_until_aside(api, maps, member)
        eventually("a write", lambda: api.status("POST", maps, config_map("new")) in (201, 409))
        assert_unaffected(api, "partition", member)
    finally:
        for rule in rules:
            run("ip", "rule", "del", *rule)
    assert_returns(member)


def main():
    arguments = argument_parser(__doc__).parse_args()
    enter_namespaces()
    # Rules for loopback addresses take effect only ahead of the local table.
    run("ip", "rule", "add", "pref", "2", "lookup", "local")
    run("ip", "rule", "del", "pref", "0")
    volumes = new_directory()
    with contextlib.ExitStack() as stack:
        for name in ("m0", "m1", "m2"):
            (volumes / name).mkdir()
            run("mount", "-t", "tmpfs", f"-osize={VOLUME_MIB}m", "tmpfs", volumes / name)
            stack.callback(run, "umount", "--lazy", volumes / name)
        flags = [*FLAGS, f"--data-dir={volumes}/{{name}}/data"]
        cluster = stack.enter_context(Cluster(arguments.server, flags=flags))
        api = stack.enter_context(ApiServer(cluster))
        run_cases("kube-apiserver", [full_disk, stalled_disk, partition], api, volumes)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Checks that members with 512 MiB and default settings stay within that, and keep serving.

The members are shown a machine of that size. Nothing enforces it, so each case reads their peaks.
quoratectl must be beside the server.
"""

import contextlib
import json
import os
import random
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (  # noqa: E402
    Cluster,
    argument_parser,
    b64,
    enter_namespaces,
    equal,
    memory_size,
    new_directory,
    run,
    run_cases,
)

MEMORY_MIB = 512
ALL = {"key": b64("/key/"), "range_end": b64("/key0")}


def name(number):
    return b64(f"/key/{number:07}")


def check_peaks(cluster):
    peaks = [member.peak_memory() >> 20 for member in cluster.members]
    print(f"  peaks of {peaks} MiB", flush=True)
    assert max(peaks) <= MEMORY_MIB, peaks


def fill(member, count, **fields):
    """Writes small keys until one is refused, and returns how many there are."""

    def write(first):
        put = {"value": b64("v" * 32), **fields}
        puts = [{"request_put": {"key": name(it), **put}} for it in range(first, first + 100)]
        response = member.send("POST", "/v3/kv/txn", {"success": puts})
        assert response.status == 200 or "space exceeded" in response.text, response.text
        return response.status == 200

    with ThreadPoolExecutor(3) as pool:
        for first in range(0, count, 10_000):
            if not all(pool.map(write, range(first, first + 10_000, 100))):
                break
    return count_keys(member)


def count_keys(member):
    return int(member.call("kv/range", count_only=True, **ALL).get("count", 0))


def await_removal(member):
    def is_recorded():
        # The hash is 0 until history has all the events.
        return "\nquorate_state_hash 0\n" not in member.send("GET", "/metrics").text

    member.until("the removal", lambda: count_keys(member) == 0 and is_recorded())


def check_removal(cluster, path, request):
    """Removes all keys, and then has a restart replay that and save it."""
    # A timeout does not keep the request from being applied.
    cluster.leader().send("POST", f"/v3/{path}", request)
    for member in cluster.members:
        await_removal(member)
    check_peaks(cluster)
    cluster.stop()
    for member in cluster.members:
        member.start()
    for member in cluster.members:
        await_removal(member)
        # This waits for a checkpoint.
        member.call("maintenance/defragment")
    check_peaks(cluster)


def a_delete_of_small_keys_fits(server):
    with Cluster(server, 3) as cluster:
        equal(fill(cluster.leader(), 560_000), 560_000)
        check_removal(cluster, "kv/deleterange", ALL)


def a_revocation_of_small_keys_fits(server):
    with Cluster(server, 1) as cluster:
        cluster.call("lease/grant", ID=1, TTL=3600)
        assert fill(cluster.leader(), 720_000, lease=1) > 500_000
        check_removal(cluster, "lease/revoke", {"ID": 1})


def small_keys_are_refused_while_a_snapshot_still_fits(server):
    with Cluster(server, 3) as cluster:
        leader = cluster.leader()
        follower = next(it for it in cluster.members if it is not leader)
        count = fill(leader, 1_000_000)
        assert 500_000 < count < 1_000_000, count
        # These overwrites trim the leader's log, so the follower holds two copies of the keys.
        follower.stop()
        fill(leader, count // 10_000 * 10_000)
        follower.start()
        follower.until("the snapshot", lambda: count_keys(follower) == count)
        check_peaks(cluster)


def slow_checkpoints_fail_no_write(server):
    library = new_directory() / "slow_checkpoints.so"
    run("cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slow_checkpoints.c"))
    for size in [1, 3]:
        os.environ["LD_PRELOAD"] = str(library)
        try:
            cluster = Cluster(server, size)
        finally:
            del os.environ["LD_PRELOAD"]
        with cluster, ThreadPoolExecutor() as pool:
            leader = cluster.leader()
            bench = [f"{server}ctl", f"--endpoints={leader.url}", "--no-sync", "bench", "put"]
            bench += ["--api=v3", "--json", "--keep", "--prefix=/key", "--clients=96", "--keys=500"]
            # At this disk's speed a put waits 4.8 s on average, so leave the timeout to the member.
            bench += ["--timeout=10s", "--total-timeout=10s"]
            load = pool.submit(run, *bench, "--value-size=100000", "--duration=40s", succeeds=None)
            failures, longest = 0, 0.0
            while not load.done():
                began = time.monotonic()
                failures += leader.send("POST", "/v3/kv/put", {"key": b64("small")}).status != 200
                longest = max(longest, time.monotonic() - began)
                time.sleep(0.1)
            result = json.loads(load.result().stdout)
            print(f"  {result['perSecond']:.0f} puts/s; the longest small put took {longest:.1f} s")
            assert result["perSecond"] < 100, "the checkpoints are not slow"
            equal((result["refused"], result["failed"], failures), (0, 0, 0))
            check_peaks(cluster)


def stalled_readers_of_cold_values_fit(server):
    with Cluster(server, 1) as cluster, contextlib.ExitStack() as sockets:
        member, draw, count = cluster.leader(), random.Random(1), 7_000
        for number in range(count):
            size = int(1024 * 1000 ** (draw.random() ** 2))
            member.call("kv/put", key=name(number), value=b64("v" * size))
        refusal = member.send("POST", "/v3/kv/range", ALL).text
        assert "set a limit" in refusal, refusal[:200]

        url = urlsplit(member.url)
        for reader in range(300):
            first = draw.randrange(count - 500)
            page = {**ALL, "key": name(first), "limit": 200}
            watch = {"create_request": {**ALL, "start_revision": first + 2, "prev_kv": True}}
            target, body = [
                ("POST /v3/kv/range", page),
                ("POST /v3/kv/range", {**page, "revision": first + 300}),
                ("POST /v3/watch", watch),
                ("GET /v2/keys/key", {}),
                ("POST /v3/maintenance/snapshot", {}),
            ][reader % 5]
            body = json.dumps(body)
            head = f"{target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
            connection = sockets.enter_context(socket.create_connection((url.hostname, url.port)))
            connection.sendall((head + body).encode())
        for _ in range(20):
            member.call("kv/put", key=b64("small"))
            time.sleep(1)
        check_peaks(cluster)


CASES = [
    a_delete_of_small_keys_fits,
    a_revocation_of_small_keys_fits,
    small_keys_are_refused_while_a_snapshot_still_fits,
    slow_checkpoints_fail_no_write,
    stalled_readers_of_cold_values_fit,
]

parser = argument_parser(__doc__)
parser.add_argument("only", nargs="?", default="", help="runs the cases whose names contain this")
options = parser.parse_args()
enter_namespaces()
with memory_size(MEMORY_MIB):
    run_cases("small memory", [it for it in CASES if options.only in it.__name__], options.server)

#!/usr/bin/env python3
"""Measures the peak memory of three members whose data nearly fills their memory.

The members are shown a machine of the given size, and nothing enforces it. Once they are filled,
clients overwrite random keys at full speed, while another lists all keys at an old revision. A
follower is then stopped until it needs a snapshot, and catches up under the same load.

It fails if a request fails, or if a member exceeds 88% of its memory although `quoratectl doctor`
has not warned. It needs Linux with user namespaces, and quoratectl beside the server.
"""

import base64
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "server/tests"))
from launcher import (  # noqa: E402
    Cluster,
    Member,
    argument_parser,
    b64,
    enter_namespaces,
    memory_size,
    run,
)

PREFIX = "/memory"
APPLIED = "etcd_server_proposals_applied_total"
SNAPSHOTS = "etcd_network_snapshot_send_success"
TIMEOUT = 1800
PEAK_SHARE_MAX = 450 / 512
# The live data that stays wholly in memory, up to 4 GiB: see "Sizing memory" in docs/guarantees.md.
DATA_SHARE = 0.3
# How old the revision of a list is when it begins.
LIST_AGE_SECONDS = 5


def metric(member: Member, name: str) -> float:
    """The sum of its series."""
    lines = member.send("GET", "/metrics").ok().text.splitlines()
    series = (line for line in lines if line.startswith((f"{name} ", f"{name}{{")))
    return sum(float(line.split()[-1]) for line in series)


def fill(leader: Member, value_bytes: int, wanted: float) -> int:
    """Writes the keys that `quoratectl bench` uses, and returns their number."""
    key_bytes = len(f"{PREFIX}/100000") + value_bytes + 128
    # Small keys reach the limit on their memory first.
    count = int(min(wanted / key_bytes, wanted * 9 / 8 / (key_bytes + 96)))
    value = b64("v" * value_bytes)

    def write(first: int) -> None:
        keys = (b64(f"{PREFIX}/{number}") for number in range(first, min(first + 128, count)))
        leader.call("kv/txn", success=[{"request_put": {"key": it, "value": value}} for it in keys])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(0, count, 128)))
    return count


def overwrite(ctl: list[str], keys: int, value_bytes: int, is_done: threading.Event) -> float:
    """Returns the mean number of puts per second."""
    bench = ["bench", "put", "--api=v3", "--random", "--keep", "--json", "--no-sync"]
    bench += [f"--prefix={PREFIX}", f"--keys={keys}", f"--value-size={value_bytes}"]
    rates: list[float] = []
    while not is_done.is_set():
        result = json.loads(run(*ctl, *bench, "--duration=10s").stdout)
        assert result["refused"] == result["failed"] == 0, result
        rates.append(result["perSecond"])
    return sum(rates) / len(rates)


def list_old_revisions(member: Member, keys: int, is_done: threading.Event) -> int:
    """Returns the number of complete lists."""
    lists = 0
    while not is_done.is_set():
        revision = member.call("kv/range", key=b64(PREFIX))["header"]["revision"]
        is_done.wait(LIST_AGE_SECONDS)
        query = {"range_end": b64(f"{PREFIX}0"), "limit": 2000, "revision": revision}
        start, listed, has_more = f"{PREFIX}/".encode(), 0, True
        while has_more:
            page = member.call("kv/range", key=b64(start), **query)
            start = base64.b64decode(page["kvs"][-1]["key"]) + b"\0"
            listed, has_more = listed + len(page["kvs"]), page.get("more", False)
        assert listed == keys, f"listed {listed} of {keys} keys"
        lists += 1
    return lists


def report(phase: str, members: list[Member]) -> int:
    peaks = [member.peak_memory() >> 20 for member in members]
    print(f"  {phase}: peaks of {peaks} MiB", flush=True)
    return max(peaks)


def force_snapshot(cluster: Cluster, follower: Member) -> None:
    """Keeps `follower` away for twice as long each time, until it has needed a snapshot."""
    others = [member for member in cluster.members if member is not follower]
    seconds = 10
    while not any(metric(it, SNAPSHOTS) for it in others):
        follower.stop()
        time.sleep(seconds)
        follower.start()
        follower.until(
            "the follower to catch up",
            lambda: metric(others[0], APPLIED) < metric(follower, APPLIED) + 1000,
            TIMEOUT,
        )
        seconds *= 2


def measure(cluster: Cluster, value_bytes: int, percent: float) -> tuple[int, bool]:
    """Returns the highest peak in MiB, and whether `doctor` warned of memory before the load."""
    leader = cluster.leader()
    members = sorted(cluster.members, key=lambda it: it is not leader)
    ctl = [str(Path(cluster.binary).with_name("quoratectl")), f"--endpoints={leader.url}"]
    memory = metric(leader, "quorate_memory_limit_bytes")
    keys = fill(leader, value_bytes, memory * DATA_SHARE * percent / 100)
    needed = int(metric(leader, "quorate_memory_needed_bytes")) >> 20
    print(f"{keys} keys with values of {value_bytes} bytes, estimated at {needed} MiB")
    report("filled", members)
    has_warned = "of its memory" in run(*ctl, "doctor", succeeds=None).stdout
    is_done = threading.Event()
    with ThreadPoolExecutor() as pool:
        rate = pool.submit(overwrite, ctl, keys, value_bytes, is_done)
        lists = pool.submit(list_old_revisions, leader, keys, is_done)
        try:
            time.sleep(20)
            peak = report("under load", members)
            force_snapshot(cluster, members[-1])
        finally:
            is_done.set()
    peak = max(peak, report("after the snapshot", members))
    snapshots = sum(metric(member, SNAPSHOTS) for member in members)
    print(f"  {rate.result():.0f} puts/s, {lists.result()} lists, {snapshots:.0f} snapshots")
    print(f"  doctor {'warned' if has_warned else 'did not warn'}", flush=True)
    return peak, has_warned


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--memory", type=int, default=512, help="of each member, in MiB")
    parser.add_argument("--percent", type=float, default=95, help="of what stays in memory")
    parser.add_argument("--value-sizes", type=int, nargs="+", default=[4096, 32])
    options = parser.parse_args()
    enter_namespaces()
    is_exceeded = False
    for value_bytes in options.value_sizes:
        with memory_size(options.memory), Cluster(options.server) as cluster:
            peak, has_warned = measure(cluster, value_bytes, options.percent)
        is_exceeded |= peak > options.memory * PEAK_SHARE_MAX and not has_warned
    if is_exceeded:
        sys.exit("a member used too much memory, and doctor did not warn")


if __name__ == "__main__":
    main()

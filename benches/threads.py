#!/usr/bin/env python3
"""Runs `quoratectl bench` at a leader, and prints its CPU time by thread, memory and disk rate.

With --search, it finds the most Kubernetes nodes that the server sustains. Exits non-zero if the
benchmark does, or if no size is sustained. The data directories are created in $TMPDIR.
Linux only.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from bisect import bisect_left
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "server/tests"))
from growth import field, ticks  # noqa: E402
from instructions import THREADS  # noqa: E402
from launcher import Cluster, Member  # noqa: E402

# The limit for the p99 of latency and watch delay, as in the search of `quoratectl bench`.
P99_MS_MAX = 100


class Outcome(NamedTuple):
    status: int
    is_sustained: bool


class Sample(NamedTuple):
    time: float
    # Clock ticks by kind of thread.
    cpu: Counter[str]
    generator_ticks: int
    # Dirtied page cache. For small synced writes, the device receives less.
    written_bytes: int


def sample(member: Member, kinds: dict[str, str], generator: int) -> Sample:
    process = Path(f"/proc/{member.child.pid}")
    cpu: Counter[str] = Counter()
    for task in (process / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            name = (task / "comm").read_text().strip()
            # Merges and collections have short-lived threads, which count only in the total.
            if name in kinds and name != "quorate-merge":
                cpu[kinds[name]] += ticks(task)
    cpu["Other"] = ticks(process) - cpu.total()
    written = field(member.child.pid, "io", "write_bytes")
    return Sample(time.monotonic(), cpu, ticks(Path(f"/proc/{generator}")), written)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", default="target/release/quorate", help="quorate or etcd")
    parser.add_argument("--quoratectl", default="target/release/quoratectl")
    parser.add_argument("--members", type=int, choices=[1, 3], default=1)
    parser.add_argument("--workers", type=int, default=2, help="quorate's --worker-threads")
    parser.add_argument("--seconds", type=int, default=60, help="how long the load lasts")
    parser.add_argument(
        "--search", type=int, nargs="+", metavar="NODES", help="bisect these values of --nodes"
    )
    parser.add_argument("bench", nargs="+", help="arguments of `quoratectl bench`, after --")
    options = parser.parse_args()
    if options.seconds < 5 or options.workers < 1:
        parser.error("--seconds must be at least 5, and --workers at least 1")
    return search(options) if options.search else measure(options).status


def search(options: argparse.Namespace) -> int:
    def is_too_many(nodes: int) -> bool:
        print(f"== {nodes} nodes", flush=True)
        is_sustained = measure(options, f"--nodes={nodes}").is_sustained
        print("sustained" if is_sustained else "not sustained")
        return not is_sustained

    sizes = sorted(options.search)
    sustained = sizes[: bisect_left(sizes, True, key=is_too_many)]
    print(f"== most nodes sustained: {sustained[-1] if sustained else 'none of these'}")
    return 0 if sustained else 1


def measure(options: argparse.Namespace, *arguments: str) -> Outcome:
    """Runs the load on a new cluster, and prints the figures."""
    # With one worker, the peer thread runs the driver. In 0.2.0, the main thread is that worker.
    kinds = dict(THREADS)
    if options.workers == 1:
        kinds |= {"quorate": "Serving", "quorate-peers": "Driver"}
    flags = [f"--worker-threads={options.workers}"]
    if Path(options.server).name.startswith("etcd"):
        # Go's threads have no roles, so all of etcd's CPU time counts as "Other".
        flags = ["--log-level=error", f"--quota-backend-bytes={16 << 30}"]
    with Cluster(options.server, options.members, flags) as cluster:
        leader = cluster.leader()
        command = [options.quoratectl, "--json", f"--endpoints={leader.url}", "bench", "--keep"]
        command += ["--prefix=/threads", f"--duration={options.seconds}s", *options.bench]
        samples = []
        with subprocess.Popen([*command, *arguments], stdout=subprocess.PIPE, text=True) as load:
            while load.poll() is None:
                samples.append(sample(leader, kinds, load.pid))
                time.sleep(0.5)
            output = load.communicate()[0]
        peak = field(leader.child.pid, "status", "VmHWM") >> 10
    for member in cluster.members:
        shutil.rmtree(member.data_dir)
    if not output:
        return Outcome(1, is_sustained=False)
    seen = json.loads(output)
    # Leave out the creation of the keys, and both ends of the load.
    last = samples[-3]
    first = next(it for it in samples if it.time >= last.time - options.seconds + 3)
    seconds = last.time - first.time
    print(output.strip())
    cpu = last.cpu - first.cpu
    generator = last.generator_ticks - first.generator_ticks
    for kind, used in [*sorted(cpu.items()), ("Member", cpu.total()), ("Generator", generator)]:
        cores = used / os.sysconf("SC_CLK_TCK") / seconds
        micros = cores / (seen["perSecond"] or float("nan")) * 1e6
        print(f"{kind}: {cores:.1%} of a core, {micros:.1f} µs per request")
    rate = (last.written_bytes - first.written_bytes) / seconds / 1e6
    print(f"peak resident {peak} MiB, {rate:.1f} MB of page cache dirtied per second")
    delays = filter(None, [seen["latencyMs"], seen.get("watchDelayMs")])
    is_fast = all(it["p99"] < P99_MS_MAX for it in delays)
    return Outcome(load.returncode, is_sustained=is_fast and load.returncode == 0)


if __name__ == "__main__":
    sys.exit(main())

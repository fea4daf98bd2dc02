#!/usr/bin/env python3
"""Runs `quoratectl bench` at a leader, and prints its CPU time by thread, memory and disk rate.

Exits non-zero if the benchmark does. The data directories are created in $TMPDIR. Linux only.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "server/tests"))
from growth import field, ticks  # noqa: E402
from instructions import THREADS  # noqa: E402
from launcher import Cluster, Member  # noqa: E402


class Sample(NamedTuple):
    time: float
    # Clock ticks by kind of thread.
    cpu: Counter[str]
    written_bytes: int


def sample(member: Member, kinds: dict[str, str]) -> Sample:
    process = Path(f"/proc/{member.child.pid}")
    cpu: Counter[str] = Counter()
    for task in (process / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            name = (task / "comm").read_text().strip()
            # Merges and collections have short-lived threads, which count only in the total.
            if name in kinds and name != "quorate-merge":
                cpu[kinds[name]] += ticks(task)
    cpu["Other"] = ticks(process) - cpu.total()
    return Sample(time.monotonic(), cpu, field(member.child.pid, "io", "write_bytes"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", default="target/release/quorate", help="the server's binary")
    parser.add_argument("--quoratectl", default="target/release/quoratectl")
    parser.add_argument("--members", type=int, choices=[1, 3], default=1)
    parser.add_argument("--workers", type=int, default=2, help="the server's --worker-threads")
    parser.add_argument("--seconds", type=int, default=60, help="how long the load lasts")
    parser.add_argument("bench", nargs="+", help="arguments of `quoratectl bench`, after --")
    options = parser.parse_args()
    if options.seconds < 5 or options.workers < 1:
        parser.error("--seconds must be at least 5, and --workers at least 1")
    # With one worker, the peer thread runs the driver. In 0.2.0, the main thread is that worker.
    kinds = dict(THREADS)
    if options.workers == 1:
        kinds |= {"quorate": "Serving", "quorate-peers": "Driver"}
    flags = [f"--worker-threads={options.workers}"]
    with Cluster(options.server, options.members, flags) as cluster:
        leader = cluster.leader()
        command = [options.quoratectl, "--json", f"--endpoints={leader.url}", "bench", "--keep"]
        command += ["--prefix=/threads", f"--duration={options.seconds}s", *options.bench]
        samples = []
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as load:
            while load.poll() is None:
                samples.append(sample(leader, kinds))
                time.sleep(0.5)
            output = load.communicate()[0]
        if not output:
            return 1
        peak = field(leader.child.pid, "status", "VmHWM") >> 10
    seen = json.loads(output)
    # Leave out the creation of the keys, and both ends of the load.
    last = samples[-3]
    first = next(it for it in samples if it.time >= last.time - options.seconds + 3)
    seconds = last.time - first.time
    print(output.strip())
    for kind, used in sorted((last.cpu - first.cpu).items()):
        cores = used / os.sysconf("SC_CLK_TCK") / seconds
        print(f"{kind}: {cores:.1%} of a core, {cores / seen['perSecond'] * 1e6:.1f} µs per request")
    rate = (last.written_bytes - first.written_bytes) / seconds / 1e6
    print(f"peak resident {peak} MiB, {rate:.1f} MB written per second")
    return load.returncode


if __name__ == "__main__":
    sys.exit(main())

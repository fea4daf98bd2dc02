#!/usr/bin/env python3
"""Takes a large store through its ordinary work, beside a client that puts at every member.

The phases are a load, random overwrites, a full list, a snapshot, `du`, a restart, 100,000 resumed
watches, a delete of everything, a reload, and the replacement of a member under load.

Exits non-zero after a failed put, an election, a put that takes a second, or a second snapshot.
Writes may pause only for the delete, and for the restart of a lone member. The deleted memory must
be free within 30 s, and the watches may take 10 s of the driver's CPU time.
With --memory, the members are shown a machine of that size, and no peak may exceed it.
A small one gets fewer watches.
This runs the suite `capacity` of the benchmark `greedy`, which cargo builds first.
The data directories are created in $TMPDIR. Linux only.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", default="target/release/quorate", help="the server's binary")
    parser.add_argument("--quoratectl", help="ignored; the load generator is built in")
    parser.add_argument("--etcd", action="store_true", help="the server is etcd")
    parser.add_argument("--members", type=int, choices=[1, 3], default=3)
    parser.add_argument("--gib", type=float, default=1, help="the size of all values")
    parser.add_argument("--memory", type=int, help="of each member, in MiB [the machine's]")
    parser.add_argument("--seconds", type=int, default=600, help="how long to overwrite")
    parser.add_argument("--value-size", type=int, default=4096)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rejoin-rate", type=float, help="puts per second [half of full speed]")
    parser.add_argument("flags", nargs="*", help="flags for the members, after --")
    options = parser.parse_args()
    if options.etcd:
        options.flags[:0] = ["--quota-backend-bytes=100000000000"]
        # By default, etcd keeps every revision. The list needs its own until it ends.
        options.flags[:0] = ["--auto-compaction-retention=5m"]
    command = [
        *("cargo", "bench", "--bench=greedy", "--", "--suite=capacity"),
        f"--program={Path(shutil.which(options.server) or options.server).absolute()}",
        f"--keys={int(options.gib * (1 << 30) / options.value_size)}",
        f"--members={options.members}",
        f"--seconds={options.seconds}",
        f"--value-size={options.value_size}",
        f"--clients={options.clients}",
        *(f"--member-flag={flag}" for flag in options.flags),
    ]
    if options.memory:
        command.append(f"--memory-mib={options.memory}")
    if options.rejoin_rate:
        command.append(f"--rate={options.rejoin_rate}")
    # This removes the gigabytes of data after Ctrl-C too.
    with tempfile.TemporaryDirectory(prefix="quorate-capacity-") as scratch:
        environment = os.environ | {"TMPDIR": str(Path(scratch).absolute())}
        return int(subprocess.call(command, cwd=Path(__file__).parent, env=environment) != 0)


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Sends the same seeded random requests to quorate and to the etcd on PATH, and compares.

Needs go and Debian's golang-etcd-server-dev. differential/exceptions.go lists what may differ.
"""

import os
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, build_go
from routes import minor_version

HERE = Path(__file__).resolve().parent


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--members", type=int, default=1, help="above 1, use a quorate follower")
    arguments = parser.parse_args()
    minor = minor_version("etcd")
    assert 5 <= minor <= 7, f"the reference must be etcd 3.5 to 3.7, not 3.{minor}"
    program = build_go(HERE / "differential")
    # Requests are sequential, so more threads would only cost the Go programs CPU time.
    os.environ |= {"GOMAXPROCS": "1", "GOGC": "400"}
    with (
        Cluster("etcd", 1, ["--unsafe-no-fsync", "--log-level=error"]) as etcd,
        Cluster(arguments.server, arguments.members) as quorate,
    ):
        member = quorate.members[0]
        if arguments.members > 1 and member.is_leader():
            member = quorate.members[1]
        flags = [f"-seed={arguments.seed}", f"-requests={arguments.requests}"]
        flags.append(f"-etcd-minor={minor}")
        if subprocess.call([program, *flags, etcd.endpoints, member.url]):
            sys.exit(f"the differential test failed with seed {arguments.seed}")


if __name__ == "__main__":
    main()

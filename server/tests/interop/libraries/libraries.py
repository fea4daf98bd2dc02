#!/usr/bin/env python3
"""Runs Go's clientv3 and npm's etcd3 against three members.

Needs go, Debian's golang-etcd-server-dev, node, and etcd3 in NODE_PATH.
"""

import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, build_go, run_cases

HERE = Path(__file__).resolve().parent


def clientv3(server):
    program = build_go(HERE / "clientv3")
    with Cluster(server, flags=["--experimental-watch-progress-notify-interval=500ms"]) as cluster:
        members = [f"{member.child.pid}={member.url}" for member in cluster.members]
        subprocess.run([program, *members], check=True, timeout=500)


def npm_etcd3(server):
    with Cluster(server) as cluster:
        subprocess.run(["node", HERE / "etcd3.js", cluster.endpoints], check=True, timeout=200)


if __name__ == "__main__":
    run_cases("libraries", [clientv3, npm_etcd3], argument_parser(__doc__).parse_args().server)

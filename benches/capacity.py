#!/usr/bin/env python3
"""Fills a cluster, overwrites random keys, restarts a member and replaces one under load.

Exits non-zero after a failed put, an election, a put that takes a second, or a second snapshot.
The data directories are created in $TMPDIR. Linux only.
"""

import argparse
import atexit
import json
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "server/tests"))
from launcher import Cluster, Member, b64  # noqa: E402

GIB = 1 << 30
# Seconds that loading, a restart or a rejoin may take.
TIMEOUT = 1800
# A member has rejoined once it lacks less than this many seconds of the load.
LAG_SECONDS = 0.5


def metric(member: Member, name: str) -> float:
    """The sum over all labels."""
    text = member.send("GET", "/metrics").ok().text
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE)))


def process_field(member: Member, file: str, name: str) -> int:
    text = "\n" + Path(f"/proc/{member.child.pid}/{file}").read_text()
    return int(text.partition(f"\n{name}:")[2].split()[0])


def term(member: Member) -> int:
    return int(member.call("maintenance/status")["raftTerm"])


def applied(member: Member) -> float:
    return metric(member, "etcd_server_proposals_applied_total")


class Benchmark:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.keys = int(options.gib * GIB / options.value_size)
        self.passed = True
        flags = list(options.flags)
        if options.etcd:
            # By default, etcd keeps every revision and stops at 2 GiB.
            flags[:0] = ["--quota-backend-bytes=100000000000", "--auto-compaction-retention=1m"]
        self.flags = flags
        self.cluster = Cluster(options.server, options.members, flags)

    def start_load(self, *flags: str) -> subprocess.Popen[str]:
        """Sends puts to the leader."""
        leader = self.cluster.leader()
        self.term = term(leader)
        command = [
            *(self.options.quoratectl, "--json", f"--endpoints={leader.url}"),
            *("--total-timeout=30s", "bench", "put", "--api=v3", "--keep", "--prefix=/capacity"),
            *(f"--keys={self.keys}", f"--value-size={self.options.value_size}"),
            *(f"--clients={self.options.clients}", *flags),
        ]
        load = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        atexit.register(load.kill)
        return load

    def report(self, phase: str, load: subprocess.Popen[str]) -> Any:
        """Waits for the load to end, and prints what its clients saw."""
        seen = json.loads(load.communicate()[0])
        elections = term(self.cluster.leader()) - self.term
        times = seen["serviceTimeMs"]
        print(
            f"{phase}: {seen['succeeded']} puts, {seen['perSecond']:.0f} per second, "
            f"{seen['refused']} refused, {seen['failed']} without a response, "
            f"{elections} elections, p99 {times['p99']:.0f} ms, slowest {times['max']:.0f} ms"
        )
        self.passed &= seen["refused"] + seen["failed"] + elections == 0 and times["max"] < 1000
        for member in self.cluster.members:
            heap, peak = (process_field(member, "status", it) >> 10 for it in ("RssAnon", "VmHWM"))
            print(f"  {member.name}: heap {heap} MiB, peak resident {peak} MiB")
        return seen

    def fill(self) -> None:
        self.report("load", self.start_load(f"--requests={self.keys}", f"--duration={TIMEOUT}s"))

    def overwrite(self) -> float:
        """Returns the puts per second."""
        members = self.cluster.members
        before = [process_field(member, "io", "write_bytes") for member in members]
        load = self.start_load("--random", f"--duration={self.options.seconds}s")
        seen = self.report("overwrite", load)
        for member, start in zip(members, before, strict=True):
            written = process_field(member, "io", "write_bytes") - start
            ratio = written / (seen["succeeded"] * self.options.value_size)
            print(f"  {member.name}: {ratio:.2f} bytes written per byte overwritten")
        return float(seen["perSecond"])

    def follower(self) -> Member:
        """The only member, if there is no follower."""
        return min(self.cluster.members, key=Member.is_leader)

    def restart(self) -> None:
        member = self.follower()
        member.stop()
        began = time.monotonic()
        member.start()
        member.until("a read", lambda: member.call("kv/range", key=b64("/capacity/0")), TIMEOUT)
        took = time.monotonic() - began
        print(f"restart after kill -9: {took:.1f} s, {took / self.options.gib:.2f} s per GiB")
        read = process_field(member, "io", "rchar")
        print(f"  {member.name}: read {read / (self.options.gib * GIB):.2f} times the values")

    def replace(self, rate: float) -> None:
        leader, old = self.cluster.leader(), self.follower()
        old_id = old.call("maintenance/status")["header"]["member_id"]
        old.stop()
        shutil.rmtree(old.data_dir)
        self.cluster.members.remove(old)
        # etcd refuses membership changes until its peers have been connected for a while.
        leader.until("the removal", lambda: leader.call("cluster/member/remove", ID=old_id))
        leader.until("the addition", lambda: leader.call("cluster/member/add", peerURLs=[old.peer]))
        sent = "etcd_network_snapshot_send_success"
        sent_before = metric(leader, sent)
        load = self.start_load("--random", f"--rate={rate}", f"--duration={TIMEOUT}s")
        began = time.monotonic()
        try:
            flags = [*self.flags, "--initial-cluster-state=existing"]
            new = Member(self.options.server, old.name, self.cluster.peers, *flags)
            self.cluster.members.append(new)

            def has_caught_up() -> bool:
                time.sleep(0.5)
                return applied(leader) - applied(new) < rate * LAG_SECONDS

            new.until("the rejoin", has_caught_up, TIMEOUT)
            took = time.monotonic() - began
            # A member that falls behind again would need another snapshot.
            time.sleep(self.options.seconds / 10)
            new.until("the rejoin", has_caught_up, TIMEOUT)
        finally:
            load.send_signal(signal.SIGINT)
        self.report(f"rejoin at {rate:.0f} puts per second", load)
        snapshots = metric(leader, sent) - sent_before
        print(f"  {new.name}: caught up after {took:.1f} s, with {snapshots:.0f} snapshots")
        self.passed &= snapshots <= 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", default="target/release/quorate", help="the server's binary")
    parser.add_argument("--quoratectl", default="target/release/quoratectl")
    parser.add_argument("--etcd", action="store_true", help="the server is etcd")
    parser.add_argument("--members", type=int, choices=[1, 3], default=3)
    parser.add_argument("--gib", type=float, default=1, help="the size of all values")
    parser.add_argument("--seconds", type=int, default=600, help="how long to overwrite")
    parser.add_argument("--value-size", type=int, default=4096)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rejoin-rate", type=float, help="puts per second [half of full speed]")
    parser.add_argument("flags", nargs="*", help="flags for the members, after --")
    options = parser.parse_args()
    benchmark = Benchmark(options)
    with benchmark.cluster:
        benchmark.fill()
        rate = benchmark.overwrite()
        benchmark.restart()
        if options.members > 1:
            benchmark.replace(options.rejoin_rate or rate / 2)
    return int(not benchmark.passed)


if __name__ == "__main__":
    sys.exit(main())

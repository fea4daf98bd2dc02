#!/usr/bin/env python3
"""Checks that arm64 builds of quorate and the simulator agree with this machine's, under qemu-user.

Both must be built from one commit, in any profile. quorate-sim must be next to each quorate.
"""

import shlex
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Cluster,
    Member,
    argument_parser,
    b64,
    equal,
    eventually,
    free_url,
    run,
    run_cases,
)

CONFORMANCE = Path(__file__).resolve().parents[1] / "etcd/conformance"
# An emulated member is slow. Frequent checkpoints put the data into the tables, and make a joining
# member receive a snapshot.
FLAGS = [
    "--election-timeout=5000",
    "--heartbeat-interval=250",
    "--history-events=1000",
    "--checkpoint-bytes=64KiB",
    "--log-retention-bytes=64KiB",
]
ALL_KEYS = {"key": b64("\0"), "range_end": b64("\0")}


@dataclass
class Builds:
    native: Path
    foreign: Path
    emulator: list[str]
    seeds: int
    steps: int | None


def write(member: Member, label: str) -> None:
    """Writes v2 and v3 keys of many sizes, with a lease and a deletion."""
    lease = member.call("lease/grant", TTL=3600)["ID"]
    for number in range(20):
        value = b64(bytes(range(256)) * number * 4)
        member.call("kv/put", key=b64(f"{label}/{number}"), value=value, lease=number % 2 and lease)
        member.send("PUT", f"/v2/keys/{label}/{number}", f"value={number}&ttl=3600").ok()
    member.call("kv/deleterange", key=b64(f"{label}/7"))


def contents(member: Member) -> tuple[object, ...]:
    """The keys, the leases and the hash. Nothing may be written meanwhile."""
    keys = member.call("kv/range", **ALL_KEYS)
    leases = sorted(it["ID"] for it in member.call("lease/leases")["leases"])
    digest = member.call("maintenance/hashkv")["hash"]
    return keys["header"]["revision"], digest, leases, keys["kvs"]


def arm64_member_joins_and_serves_the_conformance_cases(builds: Builds) -> None:
    with Cluster(builds.native, 2, FLAGS) as cluster:
        first, peer = cluster.members[0], free_url()
        write(first, "before")
        added = eventually("an ID", lambda: first.call("cluster/member/add", peerURLs=[peer]))
        peers, flags = cluster.peers | {"arm": peer}, [*FLAGS, "--initial-cluster-state=existing"]
        arm = Member(builds.foreign, "arm", peers, *flags, prefix=builds.emulator)
        cluster.members.append(arm)
        arm.wait_ready()
        write(arm, "as-follower")
        equal(contents(arm), contents(first))

        cluster.leader().call("maintenance/transfer-leadership", targetID=added["member"]["ID"])
        arm.until("leadership", arm.is_leader)
        write(first, "as-leader")
        equal(contents(arm), contents(first))
        cases = [CONFORMANCE / name for name in ("cases", "cases-auth", "cases-members3")]
        command = [CONFORMANCE / "run", "--url", arm.url, "--slowdown=20", *cases]
        subprocess.run(command, check=True, timeout=3600)


def each_architecture_opens_the_directory_of_the_other(builds: Builds) -> None:
    with Member(builds.native, "only", None, *FLAGS) as member:
        member.wait_ready()
        native, flags = member.command[:1], member.command[1:]
        foreign = [*builds.emulator, str(builds.foreign)]
        for how in signal.SIGTERM, signal.SIGKILL:
            for name, program in ("arm64", foreign), ("native", native):
                write(member, f"{how.name}-before-{name}")
                expected = contents(member)
                equal(member.stop(how), 0 if how == signal.SIGTERM else -how)
                member.command = [*program, *flags]
                member.start()
                member.wait_ready()
                equal(contents(member), expected)
        assert "panicked" not in member.output(), member.output()


def simulators_give_equal_trace_hashes(builds: Builds) -> None:
    limit = [f"--until={builds.steps}"] if builds.steps else []
    for seed in range(1, builds.seeds + 1):
        arguments = ["run", str(seed), "--hash", *limit]
        native = run(builds.native.with_name("quorate-sim"), *arguments)
        foreign = run(*builds.emulator, builds.foreign.with_name("quorate-sim"), *arguments)
        expected, actual = (it.stdout.split()[-1] for it in (native, foreign))
        assert len(expected) == 32 and actual == expected, (native, foreign)


CASES = {
    "cluster": arm64_member_joins_and_serves_the_conformance_cases,
    "directory": each_architecture_opens_the_directory_of_the_other,
    "simulator": simulators_give_equal_trace_hashes,
}


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("arm64_server", help="the arm64 quorate binary")
    parser.add_argument("--emulator", default="qemu-aarch64 -L /usr/aarch64-linux-gnu")
    parser.add_argument("--seeds", type=int, default=16, help="the number of simulator runs")
    parser.add_argument("--steps", type=int, help="shorten each run, for unoptimized builds")
    parser.add_argument("--only", choices=CASES)
    options = parser.parse_args()
    programs = Path(options.server).absolute(), Path(options.arm64_server).absolute()
    builds = Builds(*programs, shlex.split(options.emulator), options.seeds, options.steps)
    run_cases("arm64", [CASES[options.only]] if options.only else list(CASES.values()), builds)


if __name__ == "__main__":
    main()

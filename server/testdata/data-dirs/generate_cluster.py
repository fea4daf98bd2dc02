#!/usr/bin/env python3
"""Writes the data directories of three killed members with a released quorate binary.

usage: generate_cluster.py PROGRAM RELEASE FORMAT [--removal]

Creates RELEASE-cluster-FORMAT.tar.gz next to this script, for server/tests/it/released_clusters.rs.
The three logs differ, and each directory is named after its member's role:

    lagging    has the key /shared
    follower   also has /majority, which was acknowledged
    leader     also has a last entry that no other member has

That entry writes /unacknowledged. With --removal, it begins the removal of the lagging member
instead, and the archive's name ends in `-removal`. `members.json` has each role's name and peer URL.
It needs strace.
"""

import argparse
import contextlib
import json
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from launcher import Member, Process, eventually, new_directory

FLAGS = ["--wal-segment-bytes=1MiB", "--disk-reserve-bytes=0"]


def put(member: Member, key: str) -> None:
    member.until(key, lambda: member.send("PUT", f"/v2/keys/{key}?value={key}").ok())


def is_leader(member: Member) -> bool:
    return bool(member.send("GET", "/v2/stats/self").json()["state"] == "StateLeader")


def raft(member: Member) -> dict[str, int]:
    return dict(member.send("GET", "/debug/vars").ok().json()["quorate"]["raft"])


def activate(member: Member, cluster_format: int) -> None:
    def is_active(number: int) -> Callable[[], bool]:
        header = "X-Quorate-Cluster-Format"
        return lambda: member.send("GET", "/v2/members").headers.get(header, "1") == str(number)

    member.until("the format", is_active(min(cluster_format, 3)))
    if cluster_format == 4:
        # Only a purge activated this format.
        member.until("a purge", lambda: member.send("POST", "/admin/purge", {"revision": "now"}).ok())
        member.until("format 4", is_active(4))


def stall_disk(member: Member) -> Process:
    """Blocks the member's writes to its log. It still responds, which a membership change needs."""
    calls = "pwrite64,pwritev"
    delay = ["-e", f"trace={calls}", "-e", f"inject={calls}:delay_enter=60s"]
    tracer = Process("strace", "--follow-forks", *delay, f"--attach={member.child.pid}")
    tracer.expect("attached")
    return tracer


def append_without_majority(leader: Member, method: str, target: str) -> None:
    with contextlib.suppress(TimeoutError):
        response = leader.send(method, target, timeout=0.7)
        raise AssertionError(f"the request did not wait for the follower: {response}")
    state = raft(leader)
    assert state["last"] > state["committed"], state


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("program")
    parser.add_argument("release")
    parser.add_argument("format", type=int, choices=range(1, 5))
    parser.add_argument("--removal", action="store_true")
    arguments = parser.parse_args()

    # The directories record these URLs. Each archive has its own, so that tests can run at once.
    network = f"127.{6 + arguments.removal}.{arguments.format}"
    peers = {f"m{n}": f"http://{network}.{n}:5380" for n in (1, 2, 3)}
    flags = FLAGS + ["--cluster-format=2"] * (arguments.format == 2)
    members = [Member(arguments.program, name, peers, *flags) for name in peers]
    for member in members:
        put(member, "shared")
    leader = eventually("a leader", lambda: next(filter(is_leader, members), None))
    follower, lagging = (member for member in members if member is not leader)
    activate(leader, arguments.format)
    last = raft(leader)["last"]
    lagging.until("the lagging member's log", lambda: raft(lagging)["committed"] >= last)
    lagging_id = lagging.send("GET", "/v2/stats/self").json()["id"]

    lagging.stop()
    put(leader, "majority")
    tracer = stall_disk(follower)
    if arguments.removal:
        append_without_majority(leader, "DELETE", f"/v2/members/{lagging_id}")
    else:
        append_without_majority(leader, "PUT", "/v2/keys/unacknowledged?value=1")
    leader.stop()
    follower.child.kill()
    tracer.stop()
    follower.stop()

    roles = {"leader": leader, "follower": follower, "lagging": lagging}
    manifest = new_directory() / "members.json"
    listed = {role: {"name": it.name, "peer": it.peer} for role, it in roles.items()}
    manifest.write_text(json.dumps(listed, indent=1))
    name = f"{arguments.release}-cluster-{arguments.format}" + "-removal" * arguments.removal
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.gz"), "w:gz") as tar:
        tar.add(manifest, manifest.name)
        for role, member in roles.items():
            tar.add(member.data_dir, role)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Runs members on small volumes and checks that they never get stuck.

usage: small_disk.py PROGRAM [MIB [MEMBERS]]

Each member gets a tmpfs of MIB mebibytes (default 512), in private mount and network namespaces.
At 512 the member runs with default flags; other sizes scale the flags and the load.
"""

import contextlib
import errno
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import Cluster, enter_namespaces, eventually, new_directory, run

VALUE = "value=" + "x" * (100 << 10)
DEFAULT_MIB = {
    "wal-segment-bytes": 16,
    "checkpoint-bytes": 32,
    "disk-reserve-bytes": 64,
    "log-retention-bytes": 128,
    "history-bytes": 512,
}


def request(member, method, target, form=None):
    response = member.send(method, target, form)
    return response.status, response.text


def wait_for(what, condition):
    eventually(what, condition, 90)


class SmallCluster(Cluster):
    """Each member's volume is named after it, in `parent`."""

    def __init__(self, program, mib, parent, size):
        flags = [f"--{name}={(default * mib) << 11}" for name, default in DEFAULT_MIB.items()]
        flags += [f"--data-dir={parent}/{{name}}/data", "--log-level=warn"]
        super().__init__(program, size, flags)
        self.mib, self.volumes = mib, [member.data_dir.parent for member in self.members]

    def restart(self):
        self.stop()
        for member in self.members:
            member.start()
        wait_for("reads", lambda: self.all_respond("/v2/keys/none", 404))

    def all_respond(self, target, status):
        return all(request(n, "GET", target)[0] == status for n in self.members)

    def must(self, method, key, form=None):
        status, body = request(self.members[0], method, f"/v2/keys/{key}", form)
        assert status < 300, (method, key, status, body)

    def fill_until_refused(self, directory):
        for n in range(self.mib * 20):
            status, body = request(self.members[0], "PUT", f"/v2/keys/{directory}/{n}", VALUE)
            if status == 503 and "full" in body:
                return n
        raise AssertionError("the disk never filled up")

    def recovers(self):
        wait_for("readiness", lambda: self.all_respond("/readyz", 200))
        wait_for("a write", lambda: self.members[0].send("PUT", "/v2/keys/key", VALUE).ok())


def history_shrinks_before_writes_are_refused(cluster):
    for _ in range(cluster.mib * 8):
        cluster.must("PUT", "key?noValueOnSuccess=true", VALUE)
    cluster.restart()
    cluster.recovers()
    error = cluster.members[0].send("GET", "/v2/keys/key?wait=true&waitIndex=1").json()
    assert error["errorCode"] == 401, error
    oldest = int(re.search(r"\[(\d+)/", error["cause"])[1])
    print(f"history starts at {oldest} of {error['index']}")


def fill(cluster, volumes):
    for volume in volumes:
        with open(volume / "filler", "wb", buffering=0) as filler:
            try:
                for _ in range(cluster.mib + 1):
                    filler.write(bytes(1 << 20))
            except OSError as error:
                assert error.errno == errno.ENOSPC


def full_followers_cause_refusals_and_keys_still_expire(cluster):
    [leader] = [n for n in cluster.members if request(n, "GET", "/v2/stats/leader")[0] == 200]
    volumes = [member.data_dir.parent for member in cluster.members if member is not leader]
    cluster.must("PUT", "expiring", "value=x&ttl=20")
    fill(cluster, volumes)
    for _ in range(cluster.mib * 20):
        status, body = request(leader, "PUT", "/v2/keys/key?noValueOnSuccess=true", VALUE)
        if status >= 300:
            break
    assert status == 503 and "full" in body, (status, body)
    cluster.must("GET", "expiring")
    wait_for("expiry", lambda: cluster.all_respond("/v2/keys/expiring", 404))
    status, body = request(leader, "GET", "/readyz")
    assert status == 503 and "other members' disks are full" in body, (status, body)
    for n in cluster.members:
        assert request(n, "PUT", "/v2/keys/key", VALUE)[0] == 503
    for volume in volumes:
        (volume / "filler").unlink()
    cluster.recovers()


def a_slow_snapshot_receiver_does_not_fill_the_disks(cluster):
    def write(rounds):
        for n in range(cluster.mib * rounds):
            target = f"/v2/keys/slow/{n % (cluster.mib * 3 // 2)}?noValueOnSuccess=true"
            status, body = request(leader, "PUT", target, VALUE)
            assert status < 300, (n, status, body)

    def crawl():
        while not is_done.is_set():
            slow.child.send_signal(signal.SIGSTOP)
            is_done.wait(2)
            slow.child.send_signal(signal.SIGCONT)
            time.sleep(0.015)

    leader, is_done = cluster.leader(), threading.Event()
    slow = next(member for member in cluster.members if member is not leader)
    slow.stop()
    write(6)
    slow.start()
    deadline = time.monotonic() + 90
    while len(list(slow.data_dir.glob("tables.*"))) < 2:
        assert time.monotonic() < deadline, "no snapshot was seen"
        time.sleep(0.003)
    crawling = threading.Thread(target=crawl)
    crawling.start()
    try:
        write(12)
    finally:
        is_done.set()
        crawling.join()
    request(leader, "DELETE", "/v2/keys/slow?recursive=true")
    cluster.recovers()


def resize(cluster, mib):
    commands = (["mount", f"-oremount,size={mib}m", volume] for volume in cluster.volumes)
    return all(subprocess.run(command, check=False).returncode == 0 for command in commands)


def deletes_work_when_another_program_fills_the_disk(cluster):
    # Live data replaces history here. The first member to fill up may then need a snapshot, which
    # takes the space of a second copy. The filler holds that space until it is removed.
    assert resize(cluster, cluster.mib * 3 // 2)
    fill(cluster, cluster.volumes)
    cluster.fill_until_refused("some")
    cluster.must("DELETE", "key")
    for volume in cluster.volumes:
        (volume / "filler").unlink()
    cluster.recovers()
    wait_for("the original size", lambda: resize(cluster, cluster.mib))


def deleting_live_data_frees_the_disk(cluster):
    def compacted():
        # A member that is not short of space frees deleted rows at its next regular checkpoint.
        for _ in range(cluster.mib // 32):
            request(cluster.members[0], "PUT", "/v2/keys/key", VALUE)
        return max(map(table_bytes, cluster.volumes)) < cluster.mib << 18

    for _ in range(2):
        written = cluster.fill_until_refused("some")
        print(f"full after {written} values")
        cluster.must("DELETE", "some?recursive=true")
        wait_for("compaction", compacted)
        cluster.recovers()
    cluster.restart()
    cluster.must("GET", "key")


def table_bytes(volume):
    return sum(file.stat().st_size for file in volume.glob("data/tables.*/keyspaces/**/*"))


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    enter_namespaces()
    mib = int(sys.argv[2]) if len(sys.argv) > 2 else 512
    members = int(sys.argv[3]) if len(sys.argv) > 3 else 1
    with contextlib.ExitStack() as stack:
        parent = new_directory()
        for volume in (parent / f"m{n}" for n in range(members)):
            volume.mkdir()
            run("mount", "-t", "tmpfs", f"-osize={mib}m", "tmpfs", volume)
            stack.callback(run, "umount", "--lazy", volume)
        cluster = stack.enter_context(SmallCluster(sys.argv[1], mib, parent, members))
        stack.callback(subprocess.run, ["du", "-ahd2", "-t1M", *cluster.volumes], check=False)
        for check in (
            *([full_followers_cause_refusals_and_keys_still_expire] if members > 1 else []),
            history_shrinks_before_writes_are_refused,
            deletes_work_when_another_program_fills_the_disk,
            deleting_live_data_frees_the_disk,
            *([a_slow_snapshot_receiver_does_not_fill_the_disks] if members > 1 else []),
        ):
            check(cluster)
            print(f"ok {check.__name__}", flush=True)


if __name__ == "__main__":
    main()

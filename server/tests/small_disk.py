#!/usr/bin/env python3
"""Runs members on small volumes and checks that they never get stuck.

usage: small_disk.py PROGRAM [MIB [MEMBERS]]

Each member gets a tmpfs of MIB mebibytes (default 512), in private mount and network namespaces.
At 512 the member runs with default flags; other sizes scale the flags and the load.
"""

import contextlib
import errno
import http.client
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

VALUE = "value=" + "x" * (100 << 10)
DEFAULT_MIB = {
    "wal-segment-bytes": 16,
    "checkpoint-bytes": 32,
    "disk-reserve-bytes": 64,
    "log-retention-bytes": 128,
    "history-bytes": 512,
}


def request(member, method, target, form=None):
    connection = http.client.HTTPConnection("127.0.0.1", 23790 + member, timeout=60)
    with contextlib.closing(connection):
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        connection.request(method, target, form, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def eventually(what, condition):
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {what}")


class Cluster:
    def __init__(self, program, mib, volumes):
        self.program, self.mib, self.volumes, self.processes = program, mib, volumes, []
        self.members = range(len(volumes))

    def start(self):
        peers = [f"http://127.0.0.1:{23800 + n}" for n in self.members]
        for n, volume in enumerate(self.volumes):
            flags = {name: (mib * self.mib) << 11 for name, mib in DEFAULT_MIB.items()}
            flags |= {
                "name": f"m{n}",
                "data-dir": volume / "data",
                "listen-client-urls": f"http://127.0.0.1:{23790 + n}",
                "advertise-client-urls": f"http://127.0.0.1:{23790 + n}",
                "listen-peer-urls": peers[n],
                "initial-advertise-peer-urls": peers[n],
                "initial-cluster": ",".join(f"m{i}={url}" for i, url in enumerate(peers)),
                "log-level": "warn",
            }
            arguments = [f"--{name}={value}" for name, value in flags.items()]
            self.processes.append(subprocess.Popen([self.program, *arguments]))
        eventually("reads", lambda: self.all_respond("/v2/keys/none", 404))

    def kill(self):
        while self.processes:
            process = self.processes.pop()
            process.kill()
            process.wait()

    def all_respond(self, target, status):
        return all(request(n, "GET", target)[0] == status for n in self.members)

    def must(self, method, key, form=None):
        status, body = request(0, method, f"/v2/keys/{key}", form)
        assert status < 300, (method, key, status, body)

    def fill_until_refused(self, directory):
        for n in range(self.mib * 20):
            status, body = request(0, "PUT", f"/v2/keys/{directory}/{n}", VALUE)
            if status == 503 and "full" in body:
                return n
        raise AssertionError("the disk never filled up")

    def recovers(self):
        eventually("readiness", lambda: self.all_respond("/readyz", 200))
        eventually("a write", lambda: request(0, "PUT", "/v2/keys/key", VALUE)[0] < 300)


def history_shrinks_before_writes_are_refused(cluster):
    for _ in range(cluster.mib * 8):
        cluster.must("PUT", "key?noValueOnSuccess=true", VALUE)
    cluster.kill()
    cluster.start()
    cluster.recovers()
    error = json.loads(request(0, "GET", "/v2/keys/key?wait=true&waitIndex=1")[1])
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
    volumes = [cluster.volumes[n] for n in cluster.members if n != leader]
    cluster.must("PUT", "expiring", "value=x&ttl=20")
    fill(cluster, volumes)
    for _ in range(cluster.mib * 20):
        status, body = request(leader, "PUT", "/v2/keys/key?noValueOnSuccess=true", VALUE)
        if status >= 300:
            break
    assert status == 503 and "full" in body, (status, body)
    cluster.must("GET", "expiring")
    eventually("expiry", lambda: cluster.all_respond("/v2/keys/expiring", 404))
    status, body = request(leader, "GET", "/readyz")
    assert status == 503 and "other members' disks are full" in body, (status, body)
    for n in cluster.members:
        assert request(n, "PUT", "/v2/keys/key", VALUE)[0] == 503
    for volume in volumes:
        (volume / "filler").unlink()
    cluster.recovers()


def deletes_work_when_another_program_fills_the_disk(cluster):
    fill(cluster, cluster.volumes)
    cluster.fill_until_refused("some")
    cluster.must("DELETE", "key")
    for volume in cluster.volumes:
        (volume / "filler").unlink()
    cluster.recovers()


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
        eventually("compaction", compacted)
        cluster.recovers()
    cluster.kill()
    cluster.start()
    cluster.must("GET", "key")


def table_bytes(volume):
    return sum(file.stat().st_size for file in volume.glob("data/tables.*/keyspaces/**/*"))


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if not os.environ.get("SMALL_DISK_INSIDE"):
        os.environ["SMALL_DISK_INSIDE"] = "1"
        os.execvp("unshare", ["unshare", "-rmn", sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    mib = int(sys.argv[2]) if len(sys.argv) > 2 else 512
    members = int(sys.argv[3]) if len(sys.argv) > 3 else 1
    with contextlib.ExitStack() as stack:
        volumes = []
        for _ in range(members):
            volume = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-volume-"))
            subprocess.run(["mount", "-t", "tmpfs", f"-osize={mib}m", "tmpfs", volume], check=True)
            stack.callback(subprocess.run, ["umount", volume], check=True)
            volumes.append(pathlib.Path(volume))
        cluster = Cluster(sys.argv[1], mib, volumes)
        stack.callback(cluster.kill)
        stack.callback(subprocess.run, ["du", "-ahd2", "-t1M", *volumes], check=False)
        cluster.start()
        for check in (
            *([full_followers_cause_refusals_and_keys_still_expire] if members > 1 else []),
            history_shrinks_before_writes_are_refused,
            deletes_work_when_another_program_fills_the_disk,
            deleting_live_data_frees_the_disk,
        ):
            check(cluster)
            print(f"ok {check.__name__}", flush=True)


if __name__ == "__main__":
    main()

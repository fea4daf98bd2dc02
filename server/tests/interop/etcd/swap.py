#!/usr/bin/env python3
"""Swaps etcd clusters whose members have different logs, and checks every acknowledged write."""

import http.client
import os
import random
import shutil
import signal
import sys
import tarfile
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    TIMEOUT,
    Cluster,
    Member,
    argument_parser,
    b64,
    equal,
    eventually,
    free_url,
    new_directory,
    run,
    run_cases,
)
from routes import Only, etcd_tool, restore, save, start

SWAP = "--import-etcd-data"
ADOPTED = "adopted the newest copy"
CONVERTING = "converting etcd's data"


def put(member, key, value="1"):
    """Retries while etcd elects a leader or lets its members connect."""
    eventually("a write", lambda: member.call("kv/put", key=b64(key), value=b64(value)))


def keys(member, prefix):
    found = member.call("kv/range", key=b64(prefix + "/"), range_end=b64(prefix + "0"))
    return {kv["key"]: kv for kv in found.get("kvs", [])}


def add_member(member, url, **request):
    added = eventually(
        "an ID", lambda: member.call("cluster/member/add", peerURLs=[url], **request)
    )
    return added["member"]["ID"]


def names(member):
    return sorted(it["name"] for it in member.call("cluster/member/list")["members"])


def swapped(member, server, *flags):
    member.command = [server, *member.command[1:], SWAP, *flags]
    member.start()


class Load:
    """Writes through every member, and grants leases that expire all the time."""

    def __init__(self, cluster):
        self.revisions, self.leases, self.is_done = {}, 0, False
        self.threads = [
            threading.Thread(target=self.write, args=(member, f"{member.name}-{n}"), daemon=True)
            for member in cluster.members
            for n in range(2)
        ]
        for thread in self.threads:
            thread.start()

    def write(self, member, name):
        for n in range(1_000_000):
            key = b64(f"/kept/{name}/{n}")
            try:
                if self.is_done or not member.is_running():
                    return
                header = member.call("kv/put", key=key, value=key)["header"]
                self.revisions[key] = header["revision"]
                lease = member.call("lease/grant", TTL=2 + n % 3)["ID"]
                member.call("kv/put", key=b64(f"/leased/{name}/{n}"), lease=lease)
                self.leases += 1
            except OSError:
                # etcd is stopping, so this write is not acknowledged.
                continue

    def end(self):
        self.is_done = True
        for thread in self.threads:
            thread.join(TIMEOUT)


def expiring_leases(server, etcd, seed):
    """Even seeds kill etcd under load. Odd ones stop the writers, then one member at a time."""
    chance = random.Random(seed)
    with Cluster(etcd, 3, [f"--snapshot-count={chance.choice([100, 100_000])}"]) as cluster:
        load = Load(cluster)
        eventually("an expiry", lambda: load.leases > len(keys(cluster, "/leased")) + 20)
        first, *rest = chance.sample(cluster.members, 3)
        how = signal.SIGTERM if seed % 2 else signal.SIGKILL
        if how == signal.SIGTERM:
            load.end()
        first.stop(how)
        if seed % 4 < 2:
            # Let the others get ahead, as far as there is anything left to write or expire.
            def revision():
                return int(rest[0].call("kv/range", key=b64("any"))["header"]["revision"])

            before = eventually("a leader", revision)
            eventually("a change", lambda: revision() > before or not keys(rest[0], "/leased"))
        cluster.stop(how)
        load.end()
        start(cluster, server, SWAP)
        for member in cluster.members:
            found = keys(member, "/kept")
            for key, acknowledged in load.revisions.items():
                equal((found[key]["value"], found[key]["mod_revision"]), (key, acknowledged))
            equal(found, keys(first, "/kept"))
        put(first, "/after")
        eventually("the leases to expire", lambda: not keys(cluster, "/leased"))
        adopted = sum(ADOPTED in member.output() for member in cluster.members)
        print(f"{how.name}: {len(load.revisions)} writes kept, {adopted} member(s) adopted a copy")


def deposed_leader(server, etcd, _):
    """Its log is the longest and its revision the highest, but it lacks an acknowledged write."""
    with Cluster(etcd, 3, ["--peer-auto-tls"], peer_scheme="https") as cluster:
        leader = cluster.leader()
        others = [member for member in cluster.members if member is not leader]
        for n in range(8):
            put(leader, f"/large/{n}", "x" * 1_000_000)
        for member in others:
            member.stop()
        body = b'{"key": "%s"}' % b64("/unacknowledged/key").encode()
        connections = [http.client.HTTPConnection(leader.url[len("http://") :]) for _ in range(30)]
        for connection in connections:
            connection.request("POST", "/v3/kv/put", body)
        wal = next((leader.data_dir / "member/wal").glob("*.wal"))
        eventually("log entries", lambda: wal.read_bytes().count(b"/unacknowledged/key") >= 20)
        leader.stop()
        for member in others:
            member.start()
        put(others[0], "/acknowledged/key")
        cluster.stop(signal.SIGKILL)

        # The agreement survives a restart of the members that wait.
        for member in (leader, others[1]):
            swapped(member, server)
        leader.expect(f"waiting for {others[0].name} ({cluster.peers[others[0].name]})")
        cluster.stop(signal.SIGKILL)
        start(cluster, server, SWAP)
        assert ADOPTED in leader.output()
        for member in cluster.members:
            found = [len(keys(member, it)) for it in ("/acknowledged", "/unacknowledged", "/large")]
            equal(found, [1, 0, 8])


def replaced_member(server, etcd, _):
    with Cluster(etcd, 3) as cluster:
        put(cluster, "/data/old")
        cluster.stop(signal.SIGKILL)
        start(cluster, server, SWAP)
        put(cluster, "/data/new")
        # The second member also loses the record of its conversion, and learns from its peers.
        for member, lost in zip(cluster.members[1:], ["quorate", "quorate*"], strict=True):
            old_id = member.call("maintenance/status")["header"]["member_id"]
            member.stop()
            for path in member.data_dir.glob(lost):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            said = run(*member.command, succeeds=False).stderr
            assert "--initial-cluster-state existing" in said, said
            assert lost == "quorate*" or CONVERTING not in said, said
            eventually("a removal", lambda id=old_id: cluster.call("cluster/member/remove", ID=id))
            add_member(cluster, cluster.peers[member.name])
            member.command.append("--initial-cluster-state=existing")
            for _ in range(2):
                member.stop()
                member.start()
                member.wait_healthy()
                equal(len(keys(member, "/data")), 2)
        equal(cluster.members[1].output().count(CONVERTING), 1)


def unstarted_member(server, etcd, _):
    with Cluster(etcd, 3) as cluster:
        url = free_url()
        # This member's copy does not even list the new one.
        stale = next(member for member in cluster.members if not member.is_leader())
        leader = cluster.leader()
        put(leader, "/data/old")
        stale.stop()
        shutil.copytree(stale.data_dir, earlier := new_directory() / "data")
        stale.start()
        add_member(leader, url)
        put(leader, "/data/new")
        cluster.stop(signal.SIGKILL)
        stale.command.append(f"--data-dir={earlier}")
        start(cluster, server, SWAP)
        equal(len(keys(stale, "/data")), 2)
        eventually("the names", lambda: names(stale) == list(cluster.peers))
        assert f"at {url} has never started" in stale.output()


def survivor_beside_a_learner(server, etcd, _):
    with Cluster(etcd, 2) as cluster:
        survivor = cluster.members[0]
        put(survivor, "/data/key")
        add_member(survivor, free_url(), isLearner=True)
        cluster.stop(signal.SIGKILL)
        swapped(survivor, server, "--force-new-cluster")
        survivor.wait_healthy()
        equal((len(keys(survivor, "/data")), names(survivor)), (1, ["m0"]))


def different_snapshots(server, etcd, _):
    """Their logs look alike, so Raft's rule must not pick one."""
    with Cluster(server, 2) as cluster:
        put(cluster, "/data/monday")
        monday = save(etcd, cluster)
        put(cluster, "/data/tuesday")
        tuesday = save(etcd, cluster)
        cluster.terminate()
        restore(cluster, etcd_tool(etcd), tuesday)
        second = cluster.members[1]
        other = second.data_dir
        restore(cluster, etcd_tool(etcd), monday)
        second.command.append(f"--data-dir={other}")
        start(cluster, server, wait=False)
        for member in cluster.members:
            member.expect("two different snapshots")
        second.stop()
        second.command.pop()
        second.start()
        for member in cluster.members:
            member.wait_healthy()
            equal(list(keys(member, "/data")), [b64("/data/monday")])


def write_fixtures(server, etcd, archive):
    """Writes the directories that server/tests/it/backup/swap.rs reads. `server` is a release."""
    top, peers = new_directory(), {"m0": "http://127.0.0.1:2380"}
    small = ["--wal-segment-bytes=4MiB", "--disk-reserve-bytes=0"]

    def write(binary, name, value, *flags):
        with Member(binary, "m0", peers, f"--data-dir={top / name}", *flags) as member:
            member.wait_healthy()
            put(member, "/a", value)
            if name == "source":
                member.send("PUT", f"/v2/keys/{value}?dir=true").ok()
            file = save(etcd, Only(member))
            member.stop(signal.SIGTERM)
            return file

    def truncate_wal(name):
        for file in (top / name / "member/wal").iterdir():
            os.truncate(file, (len(file.read_bytes().rstrip(b"\0")) // 4096 + 2) * 4096)

    bumps = [[], ["--bump-revision=1000", "--mark-compacted"]]
    for day, bump in zip(["monday", "tuesday"], bumps, strict=True):
        file = write(server, "source", day, *small)
        run(etcd_tool(etcd), "snapshot", "restore", file, f"--data-dir={top / day}", *bump)
        truncate_wal(day)
    (top / "source").rename(top / "beside")
    shutil.copytree(top / "monday/member", top / "beside/member", copy_function=shutil.copy)
    shutil.copytree(top / "monday", top / "swapped-restore")
    write(etcd, "swapped", "etcd")
    truncate_wal("swapped")
    for name in ["beside", "swapped-restore", "swapped"]:
        write(server, name, name, SWAP, *small)
    with tarfile.open(archive, "w:gz") as tar:
        for path in sorted(top.iterdir()):
            tar.add(path, path.name)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("etcd", help="an etcd binary, beside its tools")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many swaps to run under load")
    parser.add_argument("--only", default="", help="run only the cases with this in their name")
    parser.add_argument("--fixtures", type=Path, help="write fixtures to this archive instead")
    arguments = parser.parse_args()
    if arguments.fixtures:
        return write_fixtures(arguments.server, arguments.etcd, arguments.fixtures)
    fixed = [deposed_leader, replaced_member, unstarted_member, survivor_beside_a_learner]
    fixed.append(different_snapshots)
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        cases = [expiring_leases, *fixed * (seed == arguments.seed)]
        cases = [case for case in cases if arguments.only in case.__name__]
        run_cases(f"{arguments.etcd}, seed {seed}", cases, arguments.server, arguments.etcd, seed)


if __name__ == "__main__":
    main()

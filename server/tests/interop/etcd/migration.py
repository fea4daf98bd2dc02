#!/usr/bin/env python3
"""Moves seeded random data from etcd to quorate and back by every route, and compares all of it."""

import hashlib
import json
import os
import re
import shutil
import signal
import sys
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
    new_directory,
    run,
    run_cases,
)
from routes import Only, ctl, etcd_tool, minor_version, moving_one_way, restore, save, start
from workload import ALL, ROOT_PASSWORD, USERS, Client, Workload

HERE = Path(__file__).resolve().parent
ROOT = f"--user=root:{ROOT_PASSWORD}"
FAST = ["--bcrypt-cost=4"]
# Keeps recent writes out of etcd's database, so that only its WAL has them.
LAZY = [*FAST, "--backend-batch-interval=1h", "--backend-batch-limit=1000000"]


def same(actual, expected):
    for part in expected:
        if part == "kvs":
            equal([it["key"] for it in actual[part]], [it["key"] for it in expected[part]])
            for pair in zip(actual[part], expected[part], strict=True):
                equal(*pair)
        equal(actual[part], expected[part])


def checksums(directory):
    files = (path for path in (directory / "member").rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def serves(server, file, expected):
    directory = new_directory() / "data"
    ctl(server, "snapshot", "restore", file, f"--data-dir={directory}")
    with Member(server, "m0", None, f"--data-dir={directory}") as member:
        member.wait_healthy()
        same(Client(Only(member)).dump(), expected)


def killed_directories(server, etcd, seed):
    workload = Workload(seed, minor_version=minor_version(etcd))
    with Cluster(etcd, 1, [*LAZY, f"--snapshot-count={[100_000, 150][seed % 2]}"]) as cluster:
        for phase in range(4):
            client = Client(cluster)
            if phase == 2:
                client.enable_auth()
            workload.run(client, [150, 40, 60, 30][phase])
            expected = client.dump()
            workload.run(client, 20, changes_users=False)
            expected, revision = expected | client.dump_data(), client.revision()
            cluster.stop(signal.SIGKILL)
            directory, file = cluster.members[0].data_dir, new_directory() / "backup"
            command = ["--json", "import", f"--from-data-dir={directory}", f"--to-file={file}"]
            command.append("--only=both")
            summary = json.loads(ctl(server, *command).stdout)
            serves(server, file, expected)
            equal(summary["revision"], revision)
            start(cluster, etcd)


def snapshots_there_and_back(server, etcd, seed):
    minor, tool = minor_version(etcd), etcd_tool(etcd)
    workload = Workload(seed, minor_version=minor)
    with Cluster(etcd, 1, FAST) as cluster:
        client = Client(cluster)
        workload.run(client, 200)
        client.enable_auth()
        expected, file = client.dump(), save(etcd, cluster, ROOT)
        ours = json.loads(ctl(server, "snapshot", "status", file, "-w", "json").stdout)
        theirs = json.loads(run(tool, "snapshot", "status", file, "-w", "json").stdout)
        for field in ("hash", "totalSize"):
            equal(ours[field], theirs[field])
        # From 3.6 on, etcd counts keys instead of the entries of all buckets.
        equal(ours["keys" if minor >= 6 else "totalKey"], theirs["totalKey"])
        equal(ours["revision"], client.revision())
        cluster.terminate()
        restore(cluster, f"{server}ctl", file)
        start(cluster, server)
        client = Client(cluster)
        same(client.dump(), expected)

        # An even seed leaves the revision far above that of every key.
        workload.run(client, 100 * (seed % 2), changes_users=False)
        expected, revision, file = client.dump(), client.revision(), save(etcd, cluster, ROOT)
        status = json.loads(run(tool, "snapshot", "status", file, "-w", "json").stdout)
        equal(status["revision"], revision)
        cluster.terminate()
        # quorate also starts on a directory that etcd's tools have restored.
        restore(cluster, tool, file)
        start(cluster, server, "--import-etcd-data")
        same(Client(cluster).dump(), expected)
        cluster.terminate()
        start(cluster, etcd)
        client = Client(cluster)
        same(client.dump(), expected)
        equal(client.revision(), revision)
        assert "compacted" in client.call("kv/range", key=b64("a"), revision=revision - 1)["error"]

        # etcd can change every part of the file.
        workload.run(client, 100)
        workload.compact(client)
        client.ok("maintenance/defragment")
        serves(server, save(etcd, cluster, ROOT), client.dump())


def passwords_from_quorate_work_in_etcd(server, etcd, _):
    with Cluster(server, 1) as cluster:
        client = Client(cluster)
        client.ok("auth/user/add", name=USERS[0], password="one")
        client.ok("auth/user/add", name=USERS[1], password="one")
        client.enable_auth()
        file, converted = save(etcd, cluster, ROOT), new_directory() / "converted"
        flags = ["--to=etcd", f"--set-password={USERS[1]}:two"]
        ctl(server, "snapshot", "convert", file, converted, *flags)
        cluster.terminate()
        restore(cluster, etcd_tool(etcd), converted)
        start(cluster, etcd)
        client = Client(cluster)
        assert not client.dump()["open"]
        assert client.login(USERS[0], "one") and not client.login(USERS[0], "")
        assert client.login(USERS[1], "two") and not client.login(USERS[1], "one")


def swap_three_members(server, etcd, seed):
    workload = Workload(seed, minor_version=minor_version(etcd))
    with Cluster(etcd, 3, LAZY) as cluster:
        client = Client(cluster)
        workload.run(client, 100)
        client.enable_auth()
        first, _, late = cluster.members
        # As with kubeadm, the flags of the first member know no other.
        first.command.append(f"--initial-cluster=m0={cluster.peers['m0']}")
        late.stop()
        eventually("a write", lambda: "error" not in client.call("kv/put", key=b64("newer")))
        expected = client.dump()
        cluster.stop(signal.SIGKILL)
        start(cluster, server, "--import-etcd-data")
        assert "adopted the newest copy" in late.output()
        same(Client(Only(late)).dump(), expected)
        cluster.terminate()

        # That was a rehearsal: etcd runs again, and is swapped a second time.
        for member in cluster.members:
            shutil.rmtree(member.data_dir / "quorate")
        start(cluster, etcd)
        client = Client(cluster)
        workload.run(client, 30)
        expected, revision = client.dump(), client.revision()
        for member in cluster.members:
            client.cluster = Only(member)
            equal(client.revision(), revision)
        cluster.stop(signal.SIGTERM if seed % 4 == 3 else signal.SIGKILL)
        before = [checksums(member.data_dir) for member in cluster.members]
        start(cluster, server, "--import-etcd-data")
        client = Client(cluster)
        same(client.dump(), expected)
        equal(client.revision(), revision + 1)
        names = [member["name"] for member in client.ok("cluster/member/list")["members"]]
        equal(sorted(names), list(cluster.peers))
        # A token is bound to the password hash, which differs between the members of etcd 3.4.
        token = Client(cluster).token
        for member in cluster.members:
            Client(Only(member)).ok("kv/put", token=token, key=b64("later"))
        expected = client.dump()
        cluster.terminate()
        start(cluster, server)
        same(Client(cluster).dump(), expected)
        cluster.terminate()
        equal([checksums(member.data_dir) for member in cluster.members], before)

        start(cluster, etcd)
        equal(Client(cluster).revision(), revision)
        cluster.stop(signal.SIGKILL)
        assert "have diverged" in run(server, *first.command[1:], succeeds=False).stderr


def move_one_way(server, etcd, seed):
    workload = Workload(seed, minor_version=minor_version(etcd))
    with Cluster(etcd, 1, FAST) as source, Cluster(server, 1) as target:
        client = Client(source)
        workload.run(client, 100)
        client.enable_auth()
        with moving_one_way(source, target, ROOT):
            workload.run(client, 100, changes_users=False)
            client.ok("auth/role/add", name="late")
            expected = client.dump()
        same(Client(target).dump(), expected)


def put(cluster, value):
    response = Client(cluster).ok("kv/put", key=b64("key"), value=b64(value))
    return int(response["header"]["revision"])


def values(cluster):
    return [kv["value"] for kv in Client(cluster).ok("kv/range", **ALL)["kvs"]]


def the_manual_keeps_the_revision_from_falling(server, etcd, _):
    manual = (HERE / "../../../../docs/move.md").read_text()
    section = manual.partition("### Return to etcd's old data")[2].partition("\n#")[0]
    flags = re.search(r"--bump-revision N --mark-compacted", section)[0]
    with Cluster(etcd, 1) as cluster:
        old = put(cluster, "old")
        cluster.terminate()
        start(cluster, server, "--import-etcd-data")
        newest = put(cluster, "new")
        cluster.terminate()
        start(cluster, etcd)
        assert Client(cluster).revision() == old < newest
        tool = etcd_tool(etcd)
        # As the manual says, older releases lack the flags.
        if tool.name == "etcdutl":
            file = save(etcd, cluster)
            cluster.terminate()
            restore(cluster, tool, file, *flags.replace("N", str(newest)).split())
            start(cluster, etcd)
            assert Client(cluster).revision() > newest
            equal(values(cluster), [b64("old")])


def etcd_refuses_a_directory_that_our_etcdutl_has_restored(server, etcd, _):
    tool = new_directory() / "etcdutl"
    tool.symlink_to(Path(server).resolve().with_name("quoratectl"))
    with Cluster(server, 1) as cluster:
        put(cluster, "kept")
        file = save(etcd, cluster)
        cluster.terminate()
        restore(cluster, tool, file)
        start(cluster, etcd, wait=False)
        assert cluster.members[0].child.wait(TIMEOUT) != 0
        start(cluster, server)
        equal(values(cluster), [b64("kept")])


def v2_and_v3_together(server, etcd, _):
    def v2(method, path, body=None):
        return cluster.members[0].send(method, f"/v2/keys{path}", body).ok().json()["node"]

    with Cluster(etcd, 1, ["--enable-v2=true"]) as cluster:
        old = v2("PUT", "/shared/old", "value=2&ttl=3600")
        Client(cluster).ok("kv/put", key=b64("/shared/old/below"))
        cluster.terminate()
        command = [server, *cluster.members[0].command[1:], "--import-etcd-data"]
        assert "collides" in run(*command, succeeds=False).stderr
        start(cluster, etcd)
        client = Client(cluster)
        client.ok("kv/deleterange", key=b64("/shared/old/below"))
        client.ok("kv/put", key=b64("/shared/new"), value=b64("3"))
        cluster.terminate()
        start(cluster, server, "--import-etcd-data")
        new, found = v2("GET", "/shared?sorted=true")["nodes"]
        equal((new["value"], found["value"]), ("3", "2"))
        equal(found["modifiedIndex"], old["modifiedIndex"])
        assert 3400 < found["ttl"] <= 3661, found


def write_fixtures(etcd, directory):
    """Writes the small files that `cargo test` reads."""

    def fill(cluster):
        workload = Workload(1, value_sizes=(0, 1, 1, 1, 20, 20, 20, 20, 20, 20, 20, 4100))
        client = Client(cluster)
        workload.run(client, 80)
        workload.compact(client)
        client.enable_auth()
        workload.run(client, 80)
        expected = client.dump()
        workload.run(client, 20, changes_users=False)
        for revision, reason in [(1, "compacted"), (10_000, "future")]:
            put = {"request_put": {"key": b64(f"/refused/{reason}")}}
            read = {"request_range": {"key": b64("/a"), "revision": revision}}
            assert reason in client.call("kv/txn", success=[put, read])["error"]
        client.ok("kv/put", key=b64("/last"))
        return expected | client.dump_data() | {"revision": client.revision()}

    with Cluster(etcd, 1, [*LAZY, "--snapshot-count=100"]) as cluster:
        expected = fill(cluster)
        cluster.stop(signal.SIGKILL)
        shutil.copytree(cluster.members[0].data_dir, directory)
    # A restart would not do, because etcd 3.6 and earlier then apply the refused transactions.
    with Cluster(etcd, 1, FAST) as cluster:
        equal(fill(cluster), expected)
        Client(cluster).ok("maintenance/defragment")
        shutil.copy(save(etcd, cluster, ROOT), directory / "snapshot")
    (directory / "served.json").write_text(json.dumps(expected) + "\n")
    # etcd allocates its files in advance.
    for file in [directory / "member/snap/db", *(directory / "member/wal").iterdir()]:
        used = len(file.read_bytes().rstrip(b"\0"))
        os.truncate(file, (used // 4096 + 2) * 4096)
        if file.suffix == ".tmp":
            file.unlink()


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("etcd", help="an etcd binary, beside its tools")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run")
    parser.add_argument("--only", help="run only the cases with this text in their name")
    parser.add_argument(
        "--fixtures", type=Path, help="write fixtures to this new directory instead"
    )
    arguments = parser.parse_args()
    if arguments.fixtures:
        return write_fixtures(arguments.etcd, arguments.fixtures)
    seeded = [killed_directories, snapshots_there_and_back, swap_three_members, move_one_way]
    fixed = [
        passwords_from_quorate_work_in_etcd,
        the_manual_keeps_the_revision_from_falling,
        etcd_refuses_a_directory_that_our_etcdutl_has_restored,
    ]
    if minor_version(arguments.etcd) < 6:
        fixed.append(v2_and_v3_together)
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        cases = seeded + fixed * (seed == arguments.seed)
        cases = [case for case in cases if (arguments.only or "") in case.__name__]
        run_cases(f"{arguments.etcd}, seed {seed}", cases, arguments.server, arguments.etcd, seed)


if __name__ == "__main__":
    main()

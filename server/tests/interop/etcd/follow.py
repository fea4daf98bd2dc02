#!/usr/bin/env python3
"""Disturbs `quoratectl import --follow` from etcd, and checks what it reports and what it keeps."""

import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    TIMEOUT,
    Cluster,
    argument_parser,
    b64,
    equal,
    eventually,
    new_directory,
    run_cases,
)
from routes import Follower, etcd_tool, restore, save, start
from workload import ALL, ROOT_PASSWORD, Client

HERE = Path(__file__).resolve().parent
FAST = ["--bcrypt-cost=4"]
AS_ROOT = f"--from-username=root:{ROOT_PASSWORD}"


def put(client, key, value="value", **fields):
    response = client.ok("kv/put", key=b64(key), value=b64(value), **fields)
    return int(response["header"]["revision"])


def keys(client, **fields):
    return client.ok("kv/range", **ALL, **fields).get("kvs", [])


def leases_expire_throughout_the_cutover(server, etcd):
    with Cluster(etcd, 1) as source, Cluster(server, 1) as whole, Cluster(server, 1) as part:
        client = Client(source)
        put(client, "/kept")
        with Follower(source, whole) as first, Follower(source, part, "--prefix=/") as second:
            first.expect("Following changes")
            second.expect("Following changes")
            # For a minute, no second passes without an expiry.
            for n in range(3):
                for ttl in range(2, 60):
                    lease = client.ok("lease/grant", TTL=ttl)["ID"]
                    written = put(client, f"/leased/{ttl}/{n}", lease=lease)
                time.sleep(0.3)
            eventually("an expiry", lambda: client.revision() > written)
            first.cut_over()
            copied = keys(Client(whole))
            second.cut_over()
        revision = re.search(r"verified .* at revision (\d+)", first.output())[1]
        expected = keys(client, revision=revision)
        # The shortest leases may have ended here too since the import stopped renewing them.
        lasting = {b64(f"/leased/{ttl}/{n}") for ttl in range(45, 60) for n in range(3)}
        lasting.add(b64("/kept"))
        assert all(kv in expected for kv in copied)
        for found in copied, keys(Client(part)):
            equal(*([kv for kv in kvs if kv["key"] in lasting] for kvs in (found, expected)))


def a_writer_prevents_the_cutover(server, etcd):
    with Cluster(etcd, 1) as source, Cluster(server, 1) as target:
        client = Client(source)
        # Deleting a key is a write while its lease runs.
        lease = client.ok("lease/grant", TTL=900)["ID"]
        for batch in range(10):
            puts = [{"key": b64(f"{batch * 100 + n}"), "lease": lease} for n in range(100)]
            client.ok("kv/txn", success=[{"request_put": it} for it in puts])
        names = iter(range(1000))

        def interrupt_and_delete_until(child, is_done):
            client.ok("kv/deleterange", key=b64(str(next(names))))
            child.send_signal(signal.SIGINT)
            while not is_done():
                client.ok("kv/deleterange", key=b64(str(next(names))))
                time.sleep(0.05)

        with Follower(source, target) as follower:
            follower.expect("Following changes")
            interrupt_and_delete_until(follower.child, lambda: follower.child.poll() is not None)
            equal(follower.child.returncode, 1)
            assert "still being written to" in follower.output()

        # At a terminal, the import continues instead.
        screen, terminal = pty.openpty()
        command, said = [*follower.command, "--overwrite", "--prune", "--prefix="], bytearray()

        def has_said(text, count=1):
            assert child.poll() is None, said
            while select.select([screen], [], [], 0)[0]:
                said.extend(os.read(screen, 1 << 16))
            return said.count(text) >= count

        child = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal)
        try:
            eventually("the copy", lambda: has_said(b"Following changes"))
            interrupt_and_delete_until(child, lambda: has_said(b"Following changes", 2))
            child.send_signal(signal.SIGINT)
            equal(child.wait(TIMEOUT), 0)
        finally:
            child.kill()
        equal(keys(Client(target)), keys(client))


def early_writes_are_reported_and_saved(server, etcd):
    with Cluster(etcd, 1) as source, Cluster(server, 1) as target:
        client, early = Client(source), Client(target)
        for key in "changed", "deleted", "raced":
            put(client, key)
        with Follower(source, target) as follower:
            follower.expect("; lag 0")
            assert "Warning" not in follower.output()
            follower.child.send_signal(signal.SIGSTOP)
            for key in "added", "changed", "raced":
                put(early, key, f"early {key}")
            early.ok("kv/deleterange", key=b64("deleted"))
            early.ok("lease/grant", ID=255, TTL=900)
            put(client, "raced", "newer")
            follower.child.send_signal(signal.SIGCONT)
            follower.cut_over()
        equal(keys(early), keys(client))
        said = follower.output()
        assert "in the cluster: deleted" in said and "00000000000000ff" in said, said
        file = Path(re.search(r"undid 3 write.* saved in (.*)", said)[1])
        saved = [json.loads(line) for line in file.read_text().splitlines()]
        file.unlink()
        expected = {b64(key): b64(f"early {key}") for key in ("added", "changed", "raced")}
        equal({it["key"]: it["value"] for it in saved}, expected)


def authentication_is_enabled_meanwhile(server, etcd):
    with Cluster(etcd, 1, FAST) as source, Cluster(server, 1) as target:
        client, anonymous = Client(source), Client(target)
        client.ok("auth/user/add", name="ann", password="one")
        with Follower(source, target, AS_ROOT) as follower:
            follower.expect("; lag 0")
            client.enable_auth()
            copied = f"Copied revision {put(client, 'secret')}; lag 0"

            def is_copied():
                assert "kvs" not in anonymous.call("kv/range", key=b64("secret"))
                assert follower.child.poll() is None
                return copied in follower.output()

            eventually("the copy", is_copied)
            # etcd 3.4 reports nothing about this.
            client.ok("auth/user/changepw", name="ann", password="two")
            follower.cut_over()
        equal(Client(target).dump(), client.dump())


def an_import_without_credentials_waits_for_access(server, etcd):
    with Cluster(etcd, 1, FAST) as source, Cluster(server, 1) as target:
        client = Client(source)
        with Follower(source, target) as follower:
            follower.expect("; lag 0")
            client.enable_auth()
            revision = put(client, "secret")
            eventually("warnings", lambda: follower.output().count("--from-username") > 1)
            equal(keys(Client(target)), [])
            client.ok("auth/disable")
            follower.expect(f"Copied revision {revision}; lag 0")
            follower.cut_over()
        equal(keys(Client(target)), keys(Client(source)))


def a_frozen_source_has_no_known_lag(server, etcd):
    with Cluster(etcd, 3) as source, Cluster(server, 1) as target:
        with Follower(source, target) as follower:
            follower.expect("; lag 0")
            frozen = source.members.pop(0)
            with frozen:
                frozen.child.send_signal(signal.SIGSTOP)
                follower.expect("s; lag unknown")
                client = Client(source)
                eventually("a write", lambda: "error" not in client.call("kv/put", key=b64("a")))
                follower.expect(f"Copied revision {client.revision()}; lag 0")
                follower.cut_over()
        equal(keys(Client(target)), keys(client))


def the_manual_keeps_the_revision_from_falling(server, etcd):
    manual = (HERE / "../../../../docs/migrating-from-etcd.md").read_text()
    section = manual.partition("### Return to etcd's old data")[2].partition("\n#")[0]
    flags = re.search(r"--bump-revision N --mark-compacted", section)[0]
    with Cluster(etcd, 1) as cluster:
        old = put(Client(cluster), "key", "old")
        cluster.terminate()
        start(cluster, server, "--import-etcd-data")
        newest = put(Client(cluster), "key", "new")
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
            equal([kv["value"] for kv in keys(Client(cluster))], [b64("old")])


def etcd_refuses_a_directory_that_our_etcdutl_has_restored(server, etcd):
    tool = new_directory() / "etcdutl"
    tool.symlink_to(Path(server).resolve().with_name("quoratectl"))
    with Cluster(server, 1) as cluster:
        put(Client(cluster), "key", "kept")
        file = save(etcd, cluster)
        cluster.terminate()
        restore(cluster, tool, file)
        start(cluster, etcd, wait=False)
        assert cluster.members[0].child.wait(TIMEOUT) != 0
        start(cluster, server)
        equal([kv["value"] for kv in keys(Client(cluster))], [b64("kept")])


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("etcd", help="an etcd binary, beside its tools")
    parser.add_argument("--only", help="run only the cases with this text in their name")
    arguments = parser.parse_args()
    cases = [
        leases_expire_throughout_the_cutover,
        a_writer_prevents_the_cutover,
        early_writes_are_reported_and_saved,
        authentication_is_enabled_meanwhile,
        an_import_without_credentials_waits_for_access,
        a_frozen_source_has_no_known_lag,
        the_manual_keeps_the_revision_from_falling,
        etcd_refuses_a_directory_that_our_etcdutl_has_restored,
    ]
    cases = [case for case in cases if (arguments.only or "") in case.__name__]
    run_cases(arguments.etcd, cases, arguments.server, arguments.etcd)


if __name__ == "__main__":
    main()

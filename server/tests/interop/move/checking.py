"""`move check` and the imports name what would not work."""

import json
import os
from pathlib import Path

from copying import put
from deployment import Move
from interop.etcd.routes import Follower, ctl
from interop.etcd.workload import ROOT_PASSWORD, Client
from launcher import Cluster, Process, b64, equal, free_url, new_directory


def check(server, url, *flags):
    """Returns each finding as a line of text."""
    done = ctl(server, "move", "check", f"--from={url}", "--json", *flags, succeeds=None)
    report = json.loads(done.stdout)
    equal(done.returncode, 0 if report["passed"] else 1)
    assert all("fix" in it for it in report["findings"] if it["severity"] != "ok")
    lines = ["{severity} {check} {message}".format(**it) for it in report["findings"]]
    equal(report["passed"], all(it.startswith(("ok", "warning")) for it in lines))
    return lines


def expect(lines, *wanted):
    for start, text in wanted:
        assert any(it.startswith(start) and text in it for it in lines), (start, text, lines)


def check_lists_all_obstacles_at_once(server, etcd):
    flags = ["--enable-v2", "--bcrypt-cost=13", "--max-txn-ops=500", "--backend-batch-limit=9"]
    with Move(server, etcd, proxies=False, etcd_flags=flags) as move:
        member = move.etcd.members[0]
        for _ in range(2):
            assert not any(it.startswith(("failure", "unknown")) for it in check(server, member.url))
        member.stop()
        member.start(env=os.environ | {"ETCD_MAX_REQUEST_BYTES": "3000000"})
        member.wait_ready()
        client = Client(move.etcd)
        put(client, "long" * 9000)
        put(client, "large", "v" * 2_000_000)
        put(client, "large", "v" * 1_000_000)
        client.ok("lock/lock", name=b64("lock"))
        client.ok("maintenance/defragment")
        member.send("PUT", "/v2/keys/old", "value=1").ok()
        client.ok("auth/user/add", name="certified", options={"no_password": True})
        client.enable_auth()
        client.ok("lease/grant", ID=10, TTL=9)
        file = new_directory() / "etcd.yml"
        file.write_text("quota-backend-bytes: 500000\npeers: a\nmisspelled: 1\n")
        move.credentials, revision = [f"--user=root:{ROOT_PASSWORD}"], client.revision()
        keeper = [Path(etcd).with_name("etcdctl"), f"--endpoints={member.url}", *move.credentials]
        move.enter_context(Process(*keeper, "--dial-timeout=30s", "lease", "keep-alive", "a"))
        expect(
            check(server, member.url, *move.credentials, f"--config-file={file}"),
            ("failure keys", "longlong"),
            ("failure values", "large"),
            ("failure users", "root have a bcrypt cost"),
            ("failure quota", "above"),
            ("failure flags", "--peers"),
            ("failure flags", "misspelled"),
            ("failure v2", "/old"),
            ("failure v2", "have used"),
            ("warning leases", "9 s"),
            ("warning users", "certified"),
            ("warning limits", "--max-txn-ops=500"),
            ("warning methods", "Lock"),
            ("warning methods", "Defragment"),
            ("warning history", "never compacted"),
            ("ok flags", "--backend-batch-limit"),
            ("ok memory", "512"),
            ("ok clients", "Client versions: 3."),
            ("ok writes", "a second"),
        )
        equal(client.revision(), revision)
        expect(check(server, member.url), ("unknown data", "root"))
    expect(check(server, free_url(), "--total-timeout=1s"), ("unknown members", "refused"))


def an_import_names_what_it_leaves_behind(server, etcd):
    flags = ["--enable-v2", "--max-request-bytes=3000000"]
    with Cluster(etcd, 1, flags) as source, Cluster(server, 1) as target:
        client, etcdctl = Client(source), Path(etcd).with_name("etcdctl")
        put(client, "large", "v" * 2_000_000)
        command = ["import", f"--from-v3={source.endpoints}", f"--endpoints={target.endpoints}"]
        assert "too large for large" in ctl(server, *command, "--dry-run", succeeds=False).stderr
        put(client, "large")
        source.members[0].send("PUT", "/v2/keys/old", "value=1").ok()
        with Process(etcdctl, f"--endpoints={source.endpoints}", "lock", "held") as holder:
            holder.expect("held/")
            with Follower(source, target) as follower:
                follower.expect("Following changes")
                follower.cut_over()
                for text in "leaves behind: /old", "1 open keepalive stream":
                    assert text in follower.output(), follower.output()


def a_dry_run_has_the_conditions_of_its_import(server, etcd):
    with Cluster(etcd, 1, ["--bcrypt-cost=4"]) as source, Cluster(server, 1) as target:
        client = Client(source)
        put(client, "secret")
        client.enable_auth()
        command = ["import", f"--from-v3={source.endpoints}", f"--endpoints={target.endpoints}"]
        command += [f"--from-username=root:{ROOT_PASSWORD}", "--dry-run"]
        # Only --follow copies the users.
        assert "widen access" in ctl(server, *command, succeeds=False).stderr
        assert "1 to write" in ctl(server, *command, "--follow").stdout
        equal(Client(target).dump_data(), {"kvs": [], "leases": {}})
        put(Client(target), "other")
        assert "--prune" in ctl(server, *command, "--follow", succeeds=False).stderr


CASES = [
    check_lists_all_obstacles_at_once,
    an_import_names_what_it_leaves_behind,
    a_dry_run_has_the_conditions_of_its_import,
]

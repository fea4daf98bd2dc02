#!/usr/bin/env python3
"""Runs every command group of the etcdctl 3.5 on PATH, and etcd's proxy, against three members."""

import json
import shlex
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Cluster,
    Member,
    Process,
    argument_parser,
    b64,
    equal,
    eventually,
    free_url,
    new_directory,
    run,
    run_cases,
)


class Etcdctl:
    def __init__(self, cluster, endpoints=None, user=None):
        self.cluster = cluster
        self.command = ["etcdctl", f"--endpoints={endpoints or cluster.endpoints}"]
        self.command += ["--dial-timeout=30s", "--command-timeout=30s"]
        self.command += [f"--user={user}"] if user else []

    def run(self, line, **options):
        return run(*self.command, *shlex.split(line), **options)

    def __call__(self, line, **options):
        """Returns the output, with single spaces between its words."""
        return " ".join(self.run(line, **options).stdout.split())

    def json(self, line):
        return json.loads(self(f"-w json {line}"))

    def fails(self, line, message):
        done = self.run(line, succeeds=False)
        assert message in done.stdout + done.stderr, done

    def retry(self, line):
        """Membership changes are refused until the members are connected and have caught up."""
        eventually(line, lambda: self.run(line, succeeds=None).returncode == 0)

    def spawn(self, line):
        return Process(*self.command, *shlex.split(line))

    def revision(self):
        return self.json("get any")["header"]["revision"]


def keys(ctl):
    for pair in ("k1 c", "k2 b", "k3 a"):
        equal(ctl(f"put {pair}"), "OK")
    equal(ctl("put k1 d --prev-kv"), "OK k1 c")
    equal(ctl("get k1 k3"), "k1 d k2 b")
    equal(ctl("get k1 --rev 2 --print-value-only"), "c")
    equal(ctl("get k2 --from-key --keys-only"), "k2 k3")
    equal(ctl("get k --prefix --sort-by VALUE --order ASCEND --limit 2"), "k3 a k2 b")
    assert '"Count" : 3' in ctl("get k --prefix --count-only -w fields")
    eventually("a serializable read", lambda: ctl("get k1 --consistency s") == "k1 d")
    equal(ctl("del k --prefix --prev-kv"), "3 k1 d k2 b k3 a")
    equal(ctl.revision(), 6)
    ctl.fails("put k1 --ignore-value", "etcdserver: key not found")


def transactions(ctl):
    script = 'version("t") = "0"\n\nput t 1\nget t\n\ndel t\n\n'
    equal(ctl("txn", input=script), "SUCCESS OK t 1")
    equal(ctl("txn", input=script), "FAILURE 1")


def watch_and_compaction(ctl):
    start = ctl.revision() + 1
    ctl("put w1 a")
    with ctl.spawn("watch -i") as watch:
        watch.child.stdin.write(f"watch w --prefix --prev-kv --rev {start}\n".encode())
        ctl("put w1 b")
        ctl("del w1")
        watch.expect("PUT\nw1\na\nPUT\nw1\na\nw1\nb\nDELETE\nw1\nb\nw1\n")
        watch.child.stdin.write(b"progress\n")
        watch.expect(f"progress notify: {start + 2}")
    equal(ctl(f"compaction --physical {start + 1}"), f"compacted revision {start + 1}")
    equal(ctl(f"get w1 --rev {start + 1}"), "w1 b")
    for member in ctl.cluster.members:
        member.wait_ready()
    for line in ("get w1 --rev", "watch w1 --rev", "compaction"):
        ctl.fails(f"{line} {start}", "required revision has been compacted")
    ctl.fails("compaction 1000000", "future revision")


def leases(ctl):
    lease = ctl("lease grant 600").split()[1]
    ctl(f"put leased 1 --lease {lease}")
    ctl("put leased 2 --ignore-lease")
    eventually("the lease list", lambda: ctl("lease list") == f"found 1 leases {lease}")
    status = ctl.json(f"lease timetolive {lease} --keys")
    equal((status["granted-ttl"], status["keys"]), (600, [b64("leased")]))
    assert 500 < status["ttl"] <= 600, status
    equal(ctl(f"lease keep-alive --once {lease}"), f"lease {lease} keepalived with TTL(600)")
    equal(ctl(f"lease revoke {lease}"), f"lease {lease} revoked")
    equal(ctl("get leased"), "")
    equal(ctl(f"lease timetolive {lease}"), f"lease {lease} already expired")
    ctl.fails(f"put leased 3 --lease {lease}", "requested lease not found")


def lock_and_elect(ctl):
    with ctl.spawn("lock mutex") as holder:
        holder.expect("mutex/")
        with ctl.spawn("lock mutex echo acquired") as waiter:
            eventually("the waiter", lambda: ctl.json("get mutex/ --prefix")["count"] == 2)
            equal(waiter.output(), "")
            equal(holder.stop(signal.SIGINT), 0)
            waiter.expect("acquired")
    with ctl.spawn("elect -l office") as observer, ctl.spawn("elect office first") as first:
        first.expect("first")
        observer.expect("first")
        with ctl.spawn("elect office second") as second:
            equal(first.stop(signal.SIGINT), 0)
            second.expect("second")
            observer.expect("second")


def endpoints(ctl):
    equal([entry["health"] for entry in ctl.json("endpoint health --cluster")], [True] * 3)
    statuses = [entry["Status"] for entry in ctl.json("endpoint status --cluster")]
    equal(sum(status["leader"] == status["header"]["member_id"] for status in statuses), 1)
    for status in statuses:
        assert status["version"].startswith("3.7.") and status["dbSize"] > 0, status
    revision = ctl.revision()
    ctl("put after-hash 1")
    for member in ctl.cluster.members:
        member.wait_ready()
    hashes = [entry["HashKV"]["hash"] for entry in ctl.json(f"endpoint hashkv --rev {revision}")]
    equal(hashes, hashes[:1] * 3)
    assert ctl.json("endpoint hashkv")[0]["HashKV"]["hash"] != hashes[0]
    equal(ctl("defrag").count("Finished defragmenting"), 3)


def alarms(ctl):
    with Cluster(ctl.cluster.binary, 1, ["--quota-backend-bytes=2000000"]) as cluster:
        ctl = Etcdctl(cluster)
        equal(ctl("alarm list"), "")
        puts = (ctl.run(f"put big{n}", input="x" * 500_000, succeeds=None) for n in range(50))
        assert any("database space exceeded" in put.stderr for put in puts)
        eventually("the alarm", lambda: "alarm:NOSPACE" in ctl("alarm list"))
        ctl("del big --prefix")
        ctl(f"compaction --physical {ctl.revision()}")
        ctl("defrag")
        ctl("alarm disarm")
        eventually("the end of the alarm", lambda: ctl("alarm list") == "")
        equal(ctl("put small 1"), "OK")


def snapshot(ctl):
    directory, binary = new_directory(), ctl.cluster.binary
    lease = ctl("lease grant 600").split()[1]
    ctl(f"put saved 1 --lease {lease}")
    Etcdctl(ctl.cluster, ctl.cluster.leader().url)(f"snapshot save {directory}/file")
    run(f"{binary}ctl", "snapshot", "restore", directory / "file", "--data-dir", directory / "d")
    with Cluster(binary, 1, [f"--data-dir={directory}/d"]) as cluster:
        restored = Etcdctl(cluster)
        equal(restored.json("get saved")["kvs"], ctl.json("get saved")["kvs"])
        equal(restored.json(f"lease timetolive {lease}")["granted-ttl"], 600)


def make_mirror(ctl):
    ctl("put source/a 1")
    with Cluster(ctl.cluster.binary, 1) as cluster:
        copy = Etcdctl(cluster)
        with ctl.spawn(f"make-mirror --prefix source/ --dest-prefix copy/ {cluster.endpoints}"):
            eventually("the first copy", lambda: copy("get copy/ --prefix") == "copy/a 1")
            ctl("put source/b 2")
            ctl("del source/a")
            eventually("the changes", lambda: copy("get copy/ --prefix") == "copy/b 2")


def grpc_proxy(ctl):
    address = free_url().removeprefix("http://")
    flags = [f"--endpoints={ctl.cluster.endpoints}", f"--data-dir={new_directory()}"]
    with Process("etcd", "grpc-proxy", "start", f"--listen-addr={address}", *flags) as proxy:
        front = Etcdctl(ctl.cluster, address)
        proxy.until("a read", lambda: front.run("get any", succeeds=None).returncode == 0)
        lease = front("lease grant 600").split()[1]
        equal(front(f"put proxied 1 --lease {lease}"), "OK")
        equal((front("get proxied"), ctl("get proxied")), ("proxied 1", "proxied 1"))
        with front.spawn(f"watch proxied --rev {front.revision()}") as watch:
            watch.expect("PUT\nproxied\n1\n")
            assert "keepalived with TTL(600)" in front(f"lease keep-alive --once {lease}")
            front(f"lease revoke {lease}")
            watch.expect("DELETE\nproxied\n")
        equal(front("get proxied"), "")


def move_leader(ctl):
    leader = ctl.cluster.leader()
    target = next(member for member in ctl.cluster.members if member is not leader)
    target_id = int(target.call("maintenance/status")["header"]["member_id"])
    assert "Leadership transferred" in ctl(f"move-leader {target_id:x}")
    eventually("the new leader", target.is_leader)
    ctl.fails("move-leader 1234", "bad leader transferee")


def members(ctl):
    cluster = ctl.cluster
    ctl = Etcdctl(cluster, cluster.leader().url)

    def listed():
        return {member["peerURLs"][0]: member for member in ctl.json("member list")["members"]}

    for member in cluster.members:
        entry = listed()[cluster.peers[member.name]]
        equal((entry["name"], entry["clientURLs"]), (member.name, [member.url]))
    wrong, right = (free_url() for _ in range(2))
    ctl.retry(f"member add new --learner --peer-urls {wrong}")
    ctl.fails(f"member promote {listed()[wrong]['ID']:x}", "in sync with leader")
    ctl(f"member remove {listed()[wrong]['ID']:x}")
    ctl.retry(f"member add new --learner --peer-urls {right}")
    new_id = f"{listed()[right]['ID']:x}"
    peers = cluster.peers | {"new": right}
    with Member(cluster.binary, "new", peers, "--initial-cluster-state=existing") as new:
        eventually("the learner to start", lambda: listed()[right].get("clientURLs"))
        assert listed()[right]["isLearner"]
        ctl.retry(f"member promote {new_id}")
        assert not listed()[right].get("isLearner")
        new.wait_ready()
        equal(Etcdctl(cluster, new.url)("get saved"), "saved 1")
    ctl(f"member update {new_id} --peer-urls {wrong}")
    equal(listed()[wrong]["name"], "new")
    ctl.fails(
        f"member update {new_id} --peer-urls {cluster.peers['m0']}", "Peer URLs already exist"
    )
    ctl.retry(f"member remove {new_id}")
    equal(set(listed()), set(cluster.peers.values()))
    ctl.fails("member remove 1234", "member not found")


def check(ctl):
    """`check perf` is left out: it runs for a minute, and its verdict depends on the machine."""
    assert "PASS" in ctl("check datascale --load s --auto-compact --auto-defrag")


def users_and_roles(ctl):
    url = ctl.cluster.leader().url
    ctl, root, app = (Etcdctl(ctl.cluster, url, user) for user in (None, "root:secret", "app:one"))
    ctl.fails("auth enable", "root user does not exist")
    ctl("user add root:secret")
    ctl("user add app:one")
    ctl("user add robot --no-password")
    ctl.fails("user add app:two", "user name already exists")
    ctl("role add editor")
    ctl("role grant-permission editor readwrite app/ --prefix")
    ctl("role grant-permission editor read saved")
    ctl("user grant-role app editor")
    equal(ctl("auth enable"), "Authentication Enabled")
    assert "Authentication Status: true" in root("auth status")
    equal(root("user list"), "app robot root")
    equal(root("role list"), "editor root")
    equal(app("user get app"), "User: app Roles: editor")
    prefix = "[app/, app0) (prefix app/)"
    equal(root("role get editor"), f"Role editor KV Read: {prefix} saved KV Write: {prefix}")

    ctl.fails("get saved", "user name is empty")
    equal(app("put app/a 1"), "OK")
    equal(app("get saved"), "saved 1")
    for line in ("put saved 2", "get app --prefix", "user list", "watch other"):
        app.fails(line, "permission denied")
    root("role revoke-permission editor saved")
    app.fails("get saved", "permission denied")
    root("user revoke-role app editor")
    app.fails("get app/a", "permission denied")
    root("user passwd app --interactive=false", input="two\n")
    app.fails("get app/a", "invalid user ID or password")
    root("role delete editor")
    root("user delete app")
    root.fails("user get app", "user name not found")
    root.fails("user delete root", "invalid auth management")
    equal(root("auth disable"), "Authentication Disabled")
    equal(ctl("get app/a"), "app/a 1")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--short", action="store_true", help="skip `check`, a load test")
    arguments = parser.parse_args()
    cases = [keys, transactions, watch_and_compaction, leases, lock_and_elect, endpoints, alarms]
    cases += [snapshot, make_mirror, grpc_proxy, move_leader, members, users_and_roles]
    with Cluster(arguments.server) as cluster:
        run_cases("etcdctl", cases if arguments.short else [*cases, check], Etcdctl(cluster))


if __name__ == "__main__":
    main()

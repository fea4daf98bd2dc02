"""Programs that use the relays during switches.

`finish` checks what a program has seen, and returns its failed calls.
"""

import base64
import contextlib
import functools
import itertools
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import certificates
from interop.kubernetes.apiserver import ApiServer, config_map, name_of, version_of
from launcher import TIMEOUT, Process, build_go, equal

HERE = Path(__file__).resolve().parent

# Without it, a compaction makes kube-apiserver rebuild the caches of quiet resources at a switch.
PROGRESS_FLAGS = ["--experimental-watch-progress-notify-interval=5s"]

# For Go's clients. On a busy machine, a debug build replays only about 100 revisions a second.
GENTLE = ["-ttl=30", "-pause=400ms"]


@functools.cache
def clients_program():
    return build_go(HERE / "clients")


class GoClients(Process):
    def __init__(self, move, *flags, endpoints=None):
        tls = [f"-tls={move.pki}/app"] if move.tls else []
        super().__init__(clients_program(), *tls, *flags, endpoints or move.endpoints)
        self.until("the clients", lambda: "running" in self.output(), 3 * TIMEOUT)

    def report(self):
        self.child.stdin.close()
        assert self.child.wait(TIMEOUT) == 0, self.output()[:3000]
        report = json.loads(self.output().splitlines()[-1])
        return report | {"Failed": report["Failed"] or []}

    def finish(self):
        report = self.report()
        equal(report["Wrong"], None)
        print(
            f"Go: {len(report['Failed'])} of {report['Calls']} calls failed, among them",
            f"{report['FailedButApplied']} applied puts; the longest took",
            f"{report['LongestSeconds']:.2f} s",
        )
        return report["Failed"]


class Kubernetes(ApiServer):
    """kube-apiserver, with one client that creates ConfigMaps and one that watches them."""

    def __init__(self, move):
        files = {"cafile": "client-ca.crt", "certfile": "client.crt", "keyfile": "client.key"}
        super().__init__(move, *(f"--etcd-{it}={move.pki}/app/{files[it]}" for it in files))
        self.path, self.done = self.config_maps("moved"), threading.Event()
        self.acknowledged, self.failed = [], []
        events = self.watch(self.path, version_of(self.call("GET", self.path)))
        pool = ThreadPoolExecutor()
        before_last = itertools.takewhile(lambda it: name_of(it[1]) != "last", events)
        self.watcher, self.writer = pool.submit(list, before_last), pool.submit(self.write)
        move.callback(self.done.set)

    def write(self):
        for name in map("item-{}".format, itertools.count()):
            began = time.time()
            with self.open("POST", self.path, config_map(name)) as response:
                body = json.load(response)
            if response.status < 300:
                self.acknowledged.append(body)
            else:
                # A repeated creation would get 409.
                assert response.status >= 500, body
                self.failed.append({"Began": began, "Ended": time.time(), "Error": body["message"]})
            if self.done.wait(0.05):
                return

    def finish(self):
        self.done.set()
        self.writer.result()
        # A watch that a reset of the cache had ended would lack the later items.
        self.call("POST", self.path, config_map("last"))
        watched = [(kind, name_of(it), version_of(it)) for kind, it in self.watcher.result()]
        # The list of kube-apiserver could come from the same cache as the watch.
        prefix = "/registry/configmaps/moved/"
        stored = stored_keys(self.cluster, f"{prefix}item-")
        equal(watched, [("ADDED", key.removeprefix(prefix), it) for it, key in stored])
        created = {("ADDED", name_of(it), version_of(it)) for it in self.acknowledged}
        equal(created.difference(watched), set())
        calls = len(self.failed) + len(self.acknowledged)
        print(f"kube-apiserver: {len(self.failed)} of {calls} writes failed")
        return self.failed


def stored_keys(move, prefix):
    """Pairs of a key's last revision and its name, in the order of the writes."""
    found = json.loads(move.etcdctl(move, "get", "--prefix", prefix, "-wjson").stdout)["kvs"]
    return sorted((it["mod_revision"], base64.b64decode(it["key"]).decode()) for it in found)


class Patroni(contextlib.ExitStack):
    """The leader loops of a primary and a replica.

    With authentication, etcd's JSON gateway refuses a certificate that has a common name. So the
    nodes present one without, and log in with a password.
    """

    def __init__(self, move):
        super().__init__()
        self.move = move
        certificate, key = certificates.issue(certificates.client_ca(move), "/O=databases")
        etcd3 = {
            "hosts": [url.removeprefix("https://") for url in move.public],
            "protocol": "https",
            "cacert": f"{move.pki}/app/client-ca.crt",
            "cert": str(certificate),
            "key": str(key),
            "username": "patroni",
            "password": "secret",
        }
        self.config = {"scope": "db", "etcd3": etcd3, "ttl": 20, "loop_wait": 1, "retry_timeout": 9}
        move.etcdctl(move, "user", "add", "patroni:secret")
        move.etcdctl(move, "user", "grant-role", "patroni", "keys")
        self.primary, self.replica = self.start("a", "wrote"), self.start("b", "saw")
        self.lock = self.read_lock()

    def start(self, name, result):
        config = json.dumps(self.config | {"name": name})
        node = self.enter_context(Process(sys.executable, HERE / "patroni_node.py", config))
        node.until(f"Patroni's node {name}", lambda: results(node, result))
        return node

    def read_lock(self):
        found = self.move.etcdctl(self.move, "get", "/service/db/leader", "-wjson")
        return json.loads(found.stdout)["kvs"]

    def finish(self):
        last = results(self.primary, "wrote")[-1]
        self.primary.until("a further round", lambda: results(self.primary, "wrote")[-1] > last)
        self.replica.until("the WAL position", lambda: results(self.replica, "saw")[-1] > last)
        equal((results(self.primary, "acquired"), results(self.replica, "acquired")), ([True], []))
        positions = results(self.replica, "saw")
        equal(positions, sorted(positions))
        # This includes its revision and its lease.
        equal(self.read_lock(), self.lock)
        print(f"Patroni: the primary kept its lock for {last} rounds")
        # The driver repeats its calls, and a node exits if that does not help.
        return []


def results(node, kind):
    rounds = (json.loads(it) for it in node.output().splitlines() if it.endswith("}"))
    return [it[kind] for it in rounds if kind in it]

#!/usr/bin/env python3
"""Imports from a real etcd after random workloads, and compares what both servers return.

Needs etcd 3.4 on the PATH. BIN is the directory that holds quorate and quoratectl.

    import_v2.py BIN [--only CASE...] [--seed N]
    import_v2.py --write-fixtures server/testdata/etcd
"""

import argparse
import contextlib
import hashlib
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Member, Process, eventually, free_url

NAMES = ["a", "b", "a!", "_h", "é x"]
VALUES = ["", "1", "2", '<"\\\n\0>', "☃ & + %"]
CENTURY = 100 * 365 * 86400
ROOT = "root:secret"
ALICE = "alice:wonder"


class Case(NamedTuple):
    """How etcd's data directory comes about, and how it is imported."""

    members: int = 1
    is_killed: bool = False
    has_snapshot: bool = False
    has_v3_key: bool = False
    has_several_segments: bool = False
    has_uncommitted_write: bool = False


FIXTURES = {
    "stopped": Case(has_v3_key=True),
    "killed": Case(is_killed=True),
    "snapshot-stopped": Case(has_snapshot=True),
    "snapshot-killed": Case(has_snapshot=True, is_killed=True, has_v3_key=True),
}
CASES = FIXTURES | {
    "several-segments": Case(has_several_segments=True),
    "several-segments-killed": Case(has_several_segments=True, has_snapshot=True, is_killed=True),
    "three-killed": Case(members=3, is_killed=True),
    "three-uncommitted": Case(
        members=3, has_snapshot=True, has_v3_key=True, has_uncommitted_write=True
    ),
}


def until(what, condition):
    eventually(what, condition, 90)


class V2Member(Member):
    """A member that is named after its directory, and runs until `stack` is closed."""

    def __init__(self, stack, program, directory, peers=None, *flags):
        super().__init__(program, directory.name, peers, f"--data-dir={directory}", *flags)
        stack.enter_context(self)

    def key(self, method, key, value=None, **query):
        target = f"/v2/keys{quote(key)}?{urlencode(query)}"
        response = self.send(method, target, value and urlencode({"value": value}))
        assert response.status < 500, response
        return response.json().get("node")

    def contents(self):
        """Every node by key. The workloads use only one hidden name."""
        found, pending = {}, [self.key("GET", "/", recursive="true")]
        while pending:
            if node := pending.pop():
                pending += node.pop("nodes", [])
                key = node.get("key", "")
                found[key] = node
                if node.get("dir"):
                    pending.append(self.key("GET", key + "/_h", recursive="true"))
        del found[""]
        return found


def start_etcd(stack, scratch, size, snapshot_count):
    peers = {f"etcd{n}": free_url() for n in range(size)}
    flags = ["--enable-v2", f"--snapshot-count={snapshot_count}"]
    members = [V2Member(stack, "etcd", scratch / name, peers, *flags) for name in peers]
    for member in members:
        member.wait_healthy()
    return members


def start_quorate(stack, scratch, binaries):
    quorate = V2Member(stack, binaries / "quorate", scratch / "default")
    quorate.wait_healthy()
    return quorate


def workload(etcd, rng, requests, ttls, names=NAMES, below=""):
    """Sends every kind of write, many of which fail."""
    for _ in range(requests):
        key = below + "".join("/" + rng.choice(names) for _ in range(rng.choice([1, 2, 2, 3])))
        node = etcd.key("GET", key) or {}
        options = {
            "dir": (0.25, ["true"]),
            "recursive": (0.2, ["true"]),
            "ttl": (0.3, ttls),
            "prevExist": (0.3, ["true", "false"]),
            "prevValue": (0.12, [node.get("value") or "1", "2"]),
            "prevIndex": (0.12, [node.get("modifiedIndex", 1), node.get("createdIndex", 1)]),
        }
        query = {name: rng.choice(of) for name, (p, of) in options.items() if rng.random() < p}
        value = rng.choice(VALUES)
        if "ttl" in query and rng.random() < 0.4:
            query["refresh"], value = "true", None
        etcd.key(rng.choice(["PUT"] * 5 + ["POST", "DELETE", "DELETE"]), key, value, **query)


def await_expiry(etcd):
    def is_settled():
        nodes = etcd.contents().values()
        return all(node.get("ttl", 0) > 60 for node in nodes if "expiration" in node)

    until("short TTLs expire", is_settled)


def change_members(etcd):
    """Accepted changes take v2 indexes, and rejected ones do not."""

    def change(verb, **document):
        # etcd's Raft drops a change, without a reply, until it has seen the last one applied. That
        # may be after the reply to that one, but is before the reply to the next entry in the log.
        etcd.key("GET", "/", quorum="true")
        return etcd.send("POST", f"/v3/cluster/member/{verb}", document).json()

    urls = [[free_url()] for _ in range(2)]
    learner = change("add", peerURLs=urls[0], isLearner=True)["member"]["ID"]
    assert "error" in change("add", peerURLs=urls[1], isLearner=True)
    assert "error" in change("update", ID=learner, peerURLs=[etcd.peer])
    assert "error" not in change("remove", ID=learner)
    assert "error" in change("remove", ID=learner)
    own = change("list", linearizable=False)["members"][0]["ID"]
    assert "error" not in change("update", ID=own, peerURLs=[etcd.peer])


def enable_auth(etcd):
    permissions = {"kv": {"read": ["/last"], "write": ["/app/*"]}}
    for path, document in [
        ("roles/app", {"role": "app", "permissions": permissions}),
        ("users/root", {"user": "root", "password": "secret"}),
        ("users/alice", {"user": "alice", "password": "old", "roles": ["app"]}),
        ("users/alice", {"user": "alice", "password": "wonder"}),
        ("enable", None),
    ]:
        etcd.send("PUT", f"/v2/auth/{path}", document).ok()


def make_directory(stack, scratch, case, rng, requests):
    """Runs and stops etcd. Returns the leader and what it served."""
    snapshot_count = rng.randrange(requests // 2, requests) if case.has_snapshot else 100_000
    members = start_etcd(stack, scratch, case.members, snapshot_count)
    etcd = members[0]
    workload(etcd, rng, requests, [0, 1, CENTURY])
    await_expiry(etcd)
    etcd.send("POST", "/v3/kv/put", {"key": "YQ==", "value": "YQ=="})
    if not case.has_v3_key:
        etcd.send("POST", "/v3/kv/deleterange", {"key": "YQ=="})
    if len(members) == 1:
        change_members(etcd)
    if case.has_several_segments:
        etcd.key("PUT", "/deep" * 100, "x")
        for _ in range(70):
            etcd.key("PUT", "/large", "x" * 1_000_000)
        etcd.stop(signal.SIGKILL)
        etcd.start()
        etcd.wait_healthy()
    enable_auth(etcd)
    workload(etcd, rng, requests, [CENTURY, CENTURY // 2])
    etcd.key("PUT", "/empty", dir="true", ttl=CENTURY)
    etcd.key("PUT", "/queue/_h", "hidden")
    etcd.key("POST", "/queue", "first")
    served = etcd.contents()
    members.sort(key=lambda it: it.send("GET", "/v2/stats/leader").status != 200)
    # The commit index of this write is not on disk when etcd is killed.
    served["/last"] = members[0].key("PUT", "/last", "acknowledged")
    if case.has_uncommitted_write:
        # Without a quorum, this write reaches the leader's log and is never committed.
        for member in members[1:]:
            member.stop(signal.SIGKILL)
        assert members[0].send("PUT", "/v2/keys/uncommitted").status >= 500
    for member in members:
        member.stop(signal.SIGKILL if case.is_killed else signal.SIGTERM)
    return members[0], served


def assert_same(expected, actual, fields, ttl_slack):
    assert expected.keys() == actual.keys(), expected.keys() ^ actual.keys()
    for key, node in expected.items():
        other = actual[key]
        assert all(node.get(field) == other.get(field) for field in fields), (node, other)
        assert ("ttl" in node) == ("ttl" in other), (node, other)
        assert abs(node.get("ttl", 0) - other.get("ttl", 0)) <= ttl_slack, (node, other)


def ctl(binaries, *arguments, status=0):
    command = [binaries / "quoratectl", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == status, done
    return done.stdout + done.stderr


def checksums(directory):
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def check_directory(stack, scratch, binaries, name, rng):
    case = CASES[name]
    etcd, served = make_directory(stack, scratch, case, rng, 200)
    before, backup = checksums(etcd.data_dir), scratch / "backup"
    command = ["import", "--from-data-dir", etcd.data_dir, "--to-file", backup]
    said = ctl(binaries, *command, "--only=v2", "--dry-run")
    ctl(binaries, *command, "--only=both")
    assert checksums(etcd.data_dir) == before
    assert ("leaves out" in said) == case.has_v3_key, said
    ctl(binaries, "snapshot", "restore", backup, "--data-dir", scratch / "default")
    quorate = start_quorate(stack, scratch, binaries)
    contents = quorate.contents()
    # The files cannot tell this write from one that was acknowledged, so it is imported.
    assert (contents.pop("/uncommitted", None) is not None) == case.has_uncommitted_write
    assert_same(served, contents, ["value", "dir", "createdIndex", "modifiedIndex"], 300)
    for user, path, status in [
        (ROOT, "auth/users", 200),
        (ALICE, "keys/last", 200),
        (ALICE, "keys/empty", 401),
        ("alice:old", "keys/last", 401),
    ]:
        assert quorate.send("GET", f"/v2/{path}", user=user).status == status, (user, path)


def check_follow(stack, scratch, binaries, _name, rng):
    [etcd] = start_etcd(stack, scratch, 1, 100_000)
    quorate = start_quorate(stack, scratch, binaries)
    said = ctl(binaries, "import", "--from-data-dir", etcd.data_dir, "--dry-run", status=1)
    assert "still running" in said, said

    def write(requests):
        for below in ("", "/_h", "/a/_h"):
            workload(etcd, rng, requests, [1, CENTURY], ["a", "b", "a!", "é x"], below)

    def catch_up(mark):
        etcd.key("PUT", mark)
        follow.until(mark, lambda: quorate.key("GET", mark), 90)

    write(30)
    command = [binaries / "quoratectl", f"--endpoints={quorate.url}", "import", "--follow"]
    command += [f"--from={etcd.url}", "--hidden=/_h", "--hidden=/a/_h"]
    follow = stack.enter_context(Process(*command))
    write(30)
    catch_up("/started")
    write(60)
    # Fall out of etcd's history of 1,000 events.
    follow.child.send_signal(signal.SIGSTOP)
    write(20)
    for number in range(1100):
        etcd.key("PUT", "/counter", str(number))
    follow.child.send_signal(signal.SIGCONT)
    catch_up("/resumed")
    write(30)
    await_expiry(etcd)
    last = etcd.key("POST", "/queue")["key"]
    catch_up("/finished")
    follow.child.terminate()
    assert follow.child.wait(120) == 0
    assert_same(etcd.contents(), quorate.contents(), ["value", "dir"], 20)
    assert quorate.key("POST", "/queue")["key"] > last


def write_fixture(stack, scratch, fixtures, name, rng):
    etcd, served = make_directory(stack, scratch, FIXTURES[name], rng, 50)
    target = fixtures / name
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(etcd.data_dir, target, ignore=shutil.ignore_patterns("*.tmp"))
    for old in sorted(target.rglob("*.snap"))[:-1]:
        old.unlink()
    # Drop most of the 64 MB that etcd preallocates.
    for segment in target.rglob("*.wal"):
        segment.write_bytes(segment.read_bytes().rstrip(b"\0") + bytes(1024))
    lines = (json.dumps(served[key]) + "\n" for key in sorted(served))
    (target / "served.jsonl").write_text("".join(lines))


def main():
    checks = dict.fromkeys(CASES, check_directory) | {"follow": check_follow}
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--write-fixtures", action="store_true")
    parser.add_argument("--only", nargs="+", choices=checks, metavar="CASE")
    parser.add_argument("--seed", type=int, default=0, help="selects the random requests")
    options = parser.parse_args()
    if options.write_fixtures:
        checks = dict.fromkeys(FIXTURES, write_fixture)
    for name in options.only or checks:
        print(name, flush=True)
        rng = random.Random(f"{name} {options.seed}")
        with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
            checks[name](stack, Path(scratch), options.directory.resolve(), name, rng)
    print("ok")


if __name__ == "__main__":
    main()

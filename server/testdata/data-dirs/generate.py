#!/usr/bin/env python3
"""Writes data directory fixtures with a released quorate binary.

usage: generate.py PROGRAM RELEASE [--purge | --lost-slice | --emergency | --move]

Creates RELEASE-stopped.tar.gz (after SIGTERM) and RELEASE-killed.tar.gz (after SIGKILL) next to
this script. Each holds `data/`, and `responses.json` with requests and that release's responses.
server/tests/it/released_data.rs replays them against the current server. With --purge, the
cluster starts with a purge, which activates cluster format 4. With --lost-slice, a value of the
open history slice is corrupt, so the member closes that slice early. For an earlier format, set
QUORATE_CLUSTER_FORMAT, and add the format to RELEASE.

With --emergency, it creates only RELEASE-emergency.tar.gz: a directory of `quoratectl init`, whose
client app was revoked, and whose member b was demoted and has then replaced the cluster. Its keys
protect nothing. With --move, it creates only RELEASE-move.tar.gz: the copy of an unfinished move.
"""

import contextlib
import json
import signal
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from launcher import Process, Server, b64, eventually, free_url, run

Exchange = dict[str, Any]

# Large enough for a value file.
LOST_VALUE = "lost" * 1000


def send(db: Server, request: str, body: str = "", user: str = "root", key: str = "") -> Exchange:
    """Sends "METHOD TARGET" as `user`, with `key` as the idempotency key."""
    method, target = request.split()
    headers = {}
    if user:
        headers["Authorization"] = "Basic " + b64(f"{user}:secret")
    if key:
        headers["Idempotency-Key"] = key
    response = db.send(method, target, json.loads(body or "null"), headers=headers)
    return {
        "method": method,
        "target": target,
        "headers": headers,
        "status": response.status,
        "response": response.json(),
    }


def must(db: Server, request: str, body: str = "", key: str = "") -> Exchange:
    """Sends a request that has to succeed."""
    exchange = send(db, request, body, key=key)
    if exchange["status"] >= 300:
        sys.exit(f"request failed: {exchange}")
    return exchange


@contextlib.contextmanager
def member(program: str, data: Path, stop: signal.Signals) -> Iterator[Server]:
    """Runs a single member with the default name and advertised URLs, and ends it with `stop`."""
    url = free_url()
    flags = [
        f"--data-dir={data}",
        f"--listen-client-urls={url}",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--wal-segment-bytes=1MiB",
        "--disk-reserve-bytes=0",
        "--history-bytes=256KiB",  # Small enough that some history slices are closed.
    ]
    with Server(url, program, *flags) as db:
        db.until("a read", lambda: must(db, "GET /v2/keys/"))
        yield db
        db.stop(stop)


def populate(db: Server, name: str) -> list[Exchange]:
    """Writes every kind of data below /NAME. Returns the writes that can be repeated."""
    keys = f"/v2/keys/{name}"
    must(db, f"PUT {keys}/expired?value=gone&ttl=1")
    eventually("expiry", lambda: send(db, f"GET {keys}/expired")["status"] != 200)
    for number in range(6):
        must(db, f"PUT {keys}/large?value={str(number) * 4000}")
    for request in [
        f"PUT {keys}/deep/er/key?value=%C3%A4%0A%22",
        f"PUT {keys}/_hidden?value=hidden",
        f"PUT {keys}/empty?dir=true",
        f"PUT {keys}/ttl?value=leased&ttl=1000",
        f"PUT {keys}/ttl?refresh=true&ttl=100000&prevExist=true",
        f"PUT {keys}/ttl-dir?dir=true&ttl=200000",
        f"PUT {keys}/swapped?value=1",
        f"PUT {keys}/swapped?value=2&prevValue=1",
        f"PUT {keys}/deleted/key?value=1",
        f"DELETE {keys}/deleted?recursive=true",
    ]:
        must(db, request)
    role = {"role": name, "permissions": {"kv": {"read": [f"/{name}/*"], "write": []}}}
    must(db, f"PUT /v2/auth/roles/{name}", json.dumps(role))
    user = {"user": name, "password": "secret", "roles": [name]}
    must(db, f"PUT /v2/auth/users/{name}", json.dumps(user))
    return [
        must(db, f"POST {keys}/queue?value=once", key=f"{name}-applied"),
        send(db, f"PUT {keys}/swapped?value=3&prevValue=1", key=f"{name}-refused"),
    ]


def observe(db: Server, first_index: int, last_index: int) -> Iterator[Exchange]:
    """Reads back the keys, the permissions and all of history."""
    yield must(db, "GET /v2/keys/?recursive=true")
    for table in ["enable", "users", "roles"]:
        yield must(db, f"GET /v2/auth/{table}")
    for name in ["first", "second"]:
        for user in ["first", "second", ""]:
            yield send(db, f"GET /v2/keys/{name}/_hidden", user=user)
    for index in range(first_index, last_index + 1):
        yield must(db, f"GET /v2/keys/?wait=true&recursive=true&waitIndex={index}")


def corrupt_lost_value(data: Path) -> None:
    intact = LOST_VALUE.encode()
    [path] = (it for it in data.glob("tables.*/values/*") if intact in it.read_bytes())
    path.write_bytes(path.read_bytes().replace(intact, intact.upper()))


def next_index(db: Server, key: str) -> int:
    """Writes a hidden key, and returns the index of the write after it."""
    written = must(db, f"PUT /v2/keys/_{key}?value={key}")
    return int(written["response"]["node"]["modifiedIndex"]) + 1


def generate(program: str, archive: Path, stop: signal.Signals, flags: list[str]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        data, responses = Path(scratch, "data"), Path(scratch, "responses.json")
        # The first run ends in a checkpoint. If the second is killed, it is only in the log.
        with member(program, data, signal.SIGTERM) as db:
            first_index = 1
            if "--purge" in flags:
                first_index = next_index(db, "purged")
                must(db, "POST /admin/purge", '{"revision":"now"}')
            must(db, "PUT /v2/auth/users/root", '{"user":"root","password":"secret"}')
            # Up to 0.6.0, a guest role that is missing would get all keys.
            must(db, "PUT /v2/auth/roles/guest", '{"role":"guest"}')
            must(db, "PUT /v2/auth/enable")
            exchanges = populate(db, "first")
            if "--lost-slice" in flags:
                must(db, f"PUT /v2/keys/_lost?value={LOST_VALUE}")
                must(db, "PUT /v2/keys/_lost?value=replaced")
        if "--lost-slice" in flags:
            corrupt_lost_value(data)
        with member(program, data, stop) as db:
            if "--lost-slice" in flags:
                db.until("the closed slice's marker", lambda: list(data.glob("history/*.lost")))
                first_index = next_index(db, "closed")
            exchanges += populate(db, "second")
            last = must(db, "PUT /v2/keys/last?value=last")
            exchanges += observe(db, first_index, last["response"]["node"]["modifiedIndex"])
            must(db, "PUT /v2/keys/_expiring?value=soon&ttl=2")
        responses.write_text(json.dumps(exchanges, indent=1))
        with tarfile.open(archive, "w:gz") as tar:
            for path in [data, responses]:
                tar.add(path, path.name)


def generate_emergency(program: Path, archive: Path) -> None:
    def ctl(line: str, succeeds: bool | None = True) -> str:
        return run("sh", "-c", f". cluster/root/env; {program}ctl {line}", succeeds=succeeds).stdout

    def start(name: str) -> Process:
        flags = ["--config-file=quorate.yaml", "--wal-segment-bytes=1MiB", "--disk-reserve-bytes=0"]
        return Process("env", "-C", f"cluster/{name}", program, *flags)

    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        run(f"{program}ctl", "init", "cluster", "a=127.0.5.1:5379", "b=127.0.5.2:5379")
        run(f"{program}ctl", "cert", "add", "cluster", "app")
        run("cp", "cluster/app/client.crt", "revoked.crt")
        run(f"{program}ctl", "cert", "revoke", "cluster", "app")
        with start("a") as a, start("b") as b:
            eventually("a write", lambda: ctl("put /kept yes", succeeds=None))
            cluster_id = json.loads(ctl("get /kept -w json"))["header"]["cluster_id"]
            ctl("member demote b")
            events = list(Path("cluster").glob("*/*/events"))
            eventually("the event", lambda: all("(learner)" in it.read_text() for it in events))
            b.stop(signal.SIGTERM)
            b.start("--force-new-cluster", f"--replaces-cluster={cluster_id:x}")
            eventually("the notice", lambda: not a.is_running())
            b.stop(signal.SIGTERM)
        with tarfile.open(archive, "w:gz") as tar:
            tar.add("cluster")
            tar.add("revoked.crt")


def generate_move(program: str, archive: Path) -> None:
    snapshot = Path(__file__).resolve().parents[1] / "etcd-v3/3.5/snapshot"
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch, "data")
        run(f"{program}ctl", "snapshot", "restore", snapshot, "--for-move", f"--data-dir={data}")
        with member(program, data, signal.SIGKILL) as db:
            token = db.call("auth/authenticate", name="root", password="secret")["token"]
            everything = {"key": b64("\0"), "range_end": b64("\0")}
            found = db.send("POST", "/v3/kv/range", everything, headers={"Authorization": token})
        keys = Path(scratch, "keys.json")
        keys.write_text(json.dumps(found.ok().json()["kvs"]))
        with tarfile.open(archive, "w:gz") as tar:
            for path in [data, keys]:
                tar.add(path, path.name)


def main() -> None:
    modes = {"--purge", "--lost-slice", "--emergency", "--move"}
    if len(sys.argv) not in (3, 4) or not modes.issuperset(sys.argv[3:]):
        sys.exit(__doc__)
    program, release, *flags = sys.argv[1:]
    if "--emergency" in flags:
        archive = Path(__file__).resolve().with_name(f"{release}-emergency.tar.gz")
        generate_emergency(Path(program).resolve(), archive)
        return
    if "--move" in flags:
        generate_move(program, Path(__file__).with_name(f"{release}-move.tar.gz"))
        return
    for name, stop in [("stopped", signal.SIGTERM), ("killed", signal.SIGKILL)]:
        archive = Path(__file__).with_name(f"{release}-{name}.tar.gz")
        generate(program, archive, stop, flags)


if __name__ == "__main__":
    main()

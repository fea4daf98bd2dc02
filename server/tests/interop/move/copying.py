"""The copy is exact, or else says that it is not."""

import json
import random
import signal
import time

from deployment import Move
from interop.etcd.routes import minor_version
from interop.etcd.workload import ALL, ROOT_PASSWORD, Client, Workload
from launcher import Process, b64, equal, eventually, open_stream, request


def put(client, key, value="value", **fields):
    return client.ok("kv/put", key=b64(key), value=b64(value), **fields)


def events(store, start):
    """All events from a revision on."""
    client, found = Client(store), []
    last, create = client.revision(), {"create_request": ALL | {"start_revision": start}}
    headers = {"Authorization": client.token} if client.token else {}
    url = f"{store.running()[0].url}/v3/watch"
    with open_stream("POST", url, create, headers=headers) as stream:
        while not found or int(found[-1]["kv"]["mod_revision"]) < last:
            response = json.loads(stream.readline())["result"]
            assert not response.get("canceled"), response
            found += response.get("events", [])
    return found


def compare(move, start):
    equal(events(move.quorate, start), events(move.etcd, start))
    equal(Client(move.quorate).dump_data(), Client(move.etcd).dump_data())


def unusual_revisions(client):
    def puts(keys, **fields):
        return [{"request_put": {"key": b64(key), **fields}} for key in keys]

    def nested(*operations):
        return {"request_txn": {"success": list(operations)}}

    def delete(key, end=""):
        return {"request_delete_range": {"key": b64(key), "range_end": b64(end)}}

    # Their names alone exceed a request, and every other one has the lease.
    lease = client.ok("lease/grant", TTL=5000)["ID"]
    keys = [f"many/{n:04}" + "k" * 3000 for n in range(1200)]
    for part in (keys[n : n + 100] for n in range(0, len(keys), 100)):
        client.ok("kv/txn", success=puts(part[::2]) + puts(part[1::2], lease=lease))
    client.ok("lease/revoke", ID=lease)
    ranges = [delete("many/0010", "many0"), delete("many/", "many/0005")]
    client.ok("kv/txn", success=ranges + puts(["many/0007"]))
    client.ok("kv/txn", success=[nested(*puts(["twice"])), nested(delete("twice"))])
    client.ok("kv/txn", success=puts(["z1", "z2", "z3"]))
    client.ok("kv/txn", success=[delete("z", "\0"), *puts(["z2"])])
    large = ["large" * 100 + name for name in "ab"]
    for key in large:
        put(client, key, "v" * (1536 * 1024 - 600))
    client.ok("kv/txn", success=puts(large, ignore_value=True))


def random_workloads_give_equal_events_in_both_directions(server, etcd):
    seed = random.randrange(10**9)
    print(f"seed {seed}", flush=True)
    workload = Workload(seed, minor_version=minor_version(etcd))
    with Move(server, etcd, 3) as move:
        client = Client(move.etcd)
        workload.run(client, 150)
        workload.compact(client)
        # A compaction of the newest revision could overtake the stopped process.
        start, workload.compact = client.revision() + 1, workload.write
        workload.run(client, 150)
        move.start()
        for primary, copy, name in [
            (move.etcd, move.quorate, "quorate"),
            (move.quorate, move.etcd, "etcd"),
        ]:
            for victim in copy.leader(), move.process, primary.leader():
                workload.run(Client(primary), 100, changes_users=primary is move.etcd)
                victim.stop()
                primary.running()[0].wait_ready()
                workload.run(Client(primary), 50, changes_users=False)
                victim.start()
                for member in primary.members + copy.members:
                    member.wait_ready()
            unusual_revisions(Client(primary))
            move.ready()
            move.switch(name)
            compare(move, start)
        # After a restart of `move run`, the copy gets all users again.
        move.ready()
        equal(Client(move.quorate).dump(), Client(move.etcd).dump())


def the_copy_only_serves_reads_and_expires_nothing(server, etcd):
    with Move(server, etcd, relays=False) as move:
        source = Client(move.etcd)
        source.ok("lease/grant", ID=7, TTL=3)
        put(source, "/leased", lease=7)
        move.restore("--for-move=latest")
        copy, member = Client(move.quorate), move.quorate.members[0]
        for path, fields in [
            ("kv/put", {"key": b64("a")}),
            ("kv/deleterange", ALL),
            ("kv/compaction", {"revision": 2}),
            ("lease/grant", {"TTL": 5}),
            ("lease/revoke", {"ID": 7}),
            ("lock/lock", {"name": b64("a"), "lease": 7}),
            ("auth/role/add", {"name": "a"}),
        ]:
            assert "move switch quorate" in copy.call(path, **fields)["error"], path
        for target, body in ("/v2/keys/a", "value=1"), ("/admin/index", {"index": 99}):
            assert "move finish" in member.send("PUT", target, body).text
        time.sleep(6)
        equal(copy.ok("kv/range", **ALL)["count"], "1")
        doctor = move.ctl("doctor", f"--endpoints={member.url}", succeeds=None)
        assert "no lease expires" in doctor.stdout, doctor

        move.follow()
        move.refuses("quorate", "only etcd has the revisions before 2")
        source.ok("kv/compaction", revision=3)
        move.ready()
        eventually("the compaction", lambda: "error" in copy.call("kv/range", **ALL, revision=2))
        equal((source.revision(), copy.dump_data()), (3, {"kvs": [], "leases": {}}))


def only_a_restore_for_a_move_suspends_expiry(server, etcd):
    with Move(server, etcd, relays=False) as move:
        move.restore()
        backup = move.directory / "backup"
        move.etcdctl(move.quorate, "snapshot", "save", backup)
        move.restore("--mark-compacted", backup)
        client = Client(move.quorate)
        equal(client.ok("migration/move", role="COPY")["role"], "FINISHED")
        put(client, "a")
        assert "--for-move" in move.command("run", *move.stores, succeeds=False).stderr


def a_long_backlog_is_read_from_a_snapshot(server, etcd):
    with Move(server, etcd, relays=False) as move:
        move.restore()
        move.ctl("bench", "--api=v3", "--requests=21000", f"--endpoints={move.etcd.endpoints}")
        move.follow()
        put(Client(move.etcd), "later")
        move.ready(180)
        assert "from a snapshot" in move.process.output()
        compare(move, 2)


def a_second_watch_takes_over_from_one_that_is_behind(server, etcd):
    with Move(server, etcd, relays=False) as move:
        bench = ["bench", "--api=v3", f"--endpoints={move.etcd.endpoints}"]
        move.restore()
        move.ctl(*bench, "--requests=8000")
        # With these writes, both watches deliver the revisions around the takeover.
        with Process(f"{server}ctl", *bench, "--rate=300", "--duration=60s"):
            move.follow()
            move.ready(180)
        put(Client(move.etcd), "last")
        move.ready()
        assert "opening a second watch" in move.process.output()
        compare(move, 2)


def the_status_names_a_frozen_member(server, etcd):
    with Move(server, etcd, 3, relays=False) as move:
        move.start()
        leader = move.etcd.leader()
        frozen = next(it for it in reversed(move.etcd.members) if it is not leader)
        frozen.child.send_signal(signal.SIGSTOP)
        text = f"{frozen.url} does not respond"
        eventually(text, lambda: text in str(move.status()), 90)


def a_planted_difference_refuses_the_switch(server, etcd):
    with Move(server, etcd) as move, Move(server, etcd) as other:
        source = Client(move.etcd)
        put(source, "planted", "right")
        put(Client(other.etcd), "planted", "wrong")
        source.ok("kv/compaction", revision=2)
        move.restore("--for-move=latest", other.snapshot())
        move.follow()
        move.refuses("quorate", "differ at revision 2 in planted")
        move.command("switch", "quorate", "--force", succeeds=False)
        url = f"http://{move.metrics}/metrics"
        eventually("the alert", lambda: "quorate_move_broken 1" in request("GET", url).text)

        for process in move.process, move.relays.pop():
            process.stop()
        move.start()
        move.switch("quorate")
        # Both stores end with the same revision and keys, but have different histories.
        move.process.stop()
        for client, value in (source, "private"), (Client(move.quorate), "public"):
            put(client, "planted", value)
            put(client, "planted", "same")
        move.process.start()
        move.refuses("etcd", "etcd has a revision 3 of its own")
        assert "revision 3 of its own" in move.command("finish", "--yes").stdout


def a_compaction_that_overtakes_the_copy_breaks_it(server, etcd):
    with Move(server, etcd, relays=False) as move:
        move.start()
        equal(move.process.stop(signal.SIGTERM), 0)
        source = Client(move.etcd)
        for key in "abc":
            put(source, key)
        source.ok("kv/compaction", revision=4)
        move.process.start()
        move.refuses("quorate", "etcd compacted the revisions after 1")


def users_follow_and_must_be_equal(server, etcd):
    with Move(server, etcd) as move:
        move.credentials = [f"--user=root:{ROOT_PASSWORD}"]
        move.start()
        source = Client(move.etcd)
        source.enable_auth()
        source.ok("auth/user/add", name="ann", password="one")
        move.ready()
        for _ in range(50):
            source.ok("auth/user/changepw", name="ann", password="two")
        move.switch("quorate")
        target = Client(move.quorate)
        if minor_version(etcd) > 4:
            # Below etcd's revision, a JWT that those changes have ended would work again.
            old, new = (int(it.ok("auth/status")["authRevision"]) for it in (source, target))
            assert new >= old, (old, new)
        equal(target.dump(), source.dump())
        target.ok("auth/role/add", name="new")
        move.refuses("etcd", "differ in role new")
        source.ok("auth/role/add", name="new")
        move.ready()
        target.ok("auth/user/changepw", name="ann", password="one")
        move.refuses("etcd", "passwords of ann")
        assert "may be lost" not in str(move.switch("etcd", "--force"))
        source.ok("auth/disable")
        move.ready()
        equal(Client(move.quorate).dump(), Client(move.etcd).dump())


CASES = [
    random_workloads_give_equal_events_in_both_directions,
    the_copy_only_serves_reads_and_expires_nothing,
    only_a_restore_for_a_move_suspends_expiry,
    a_long_backlog_is_read_from_a_snapshot,
    a_second_watch_takes_over_from_one_that_is_behind,
    the_status_names_a_frozen_member,
    a_planted_difference_refuses_the_switch,
    a_compaction_that_overtakes_the_copy_breaks_it,
    users_follow_and_must_be_equal,
]

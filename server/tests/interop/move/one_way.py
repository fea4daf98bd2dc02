"""The route of `move fence` and `move finish` never has two writable stores, or frozen leases."""

import time

from copying import put
from deployment import Move
from interop.etcd.workload import ALL, ROOT_PASSWORD, Client
from kills import accepts_put, keys
from launcher import b64, equal, eventually

TTL = 3


def writable(move):
    return [it for it in ("etcd", "quorate") if accepts_put(getattr(move, it), "probe")]


def a_fence_needs_consent_and_can_be_undone(server, etcd):
    with Move(server, etcd, 3, relays=False) as move:
        move.start()
        assert "move fence" in move.refusal("switch", "quorate")
        assert "move fence" in move.refusal("finish", "--yes")
        assert "--yes" in move.refusal("fence")
        equal(writable(move), ["etcd"])
        move.command("fence", "--yes")
        equal((writable(move), keys(move), move.status()["primary"]), ([], ["probe"], "etcd"))
        for member in move.etcd.members:
            assert "corrupt" in member.send("POST", "/v3/kv/put", {"key": b64("a")}).text
        move.switch("etcd")
        equal(writable(move), ["etcd"])
        put(Client(move.etcd), "resumed")
        move.ready()
        move.command("fence", "--yes")
        move.etcd.stop()
        assert "--yes" in move.refusal("finish")
        assert not accepts_put(move.quorate, "early") and not move.status()["finished"]
        move.command("finish", "--yes")
        assert accepts_put(move.quorate, "after") and move.ready()["finished"]
        equal(keys(move), ["after", "probe", "resumed"])


def a_lock_never_has_two_holders(server, etcd):
    """The holder stays on etcd, which still renews its lease, while another tries quorate."""
    with Move(server, etcd, 3, relays=False) as move:
        move.start()
        lock = ["lock", f"--ttl={TTL}", "shared"]
        holder = move.background(move.etcd.endpoints, *lock)
        holder.expect("shared/")
        move.command("fence", "--yes")

        def stays_frozen(seconds):
            time.sleep(seconds)
            assert "move" in move.etcdctl(move.quorate, *lock, succeeds=False).stderr
            assert len(keys(move)) == 1 and not move.status()["finished"]

        stays_frozen(2 * TTL)
        assert holder.is_running(), holder.output()
        for member in move.etcd.members:
            # Even a member without a quorum counts, since the others may only be out of reach.
            assert "etcd still responds" in move.refusal("finish", "--yes")
            member.stop()
        # Refused connections do not prove that etcd has stopped, however long they last.
        stays_frozen(35)
        move.command("finish", "--yes")
        waiter = move.background(move.quorate.endpoints, *lock)
        waiter.expect("shared/")
        assert not holder.is_running()
        equal(keys(move), waiter.output().split())


def leases_run_after_a_finish_without_move_run(server, etcd):
    with Move(server, etcd, relays=False) as move:
        move.start()
        move.etcd.call("lease/grant", ID=7, TTL=10)
        put(Client(move.etcd), "leased", lease=7)
        move.command("fence", "--yes")
        move.process.stop()
        move.etcd.stop()
        assert "--force" in move.refusal("finish", move.stores[1], "--yes")
        assert "--yes" in move.refusal("finish", move.stores[1], "--force")
        assert not accepts_put(move.quorate, "early")
        equal(keys(move), ["leased"])
        move.command("finish", move.stores[1], "--force", "--yes")
        eventually("the expiry", lambda: "kvs" not in move.quorate.call("kv/range", **ALL))
        assert accepts_put(move.quorate, "after")


def a_disarmed_alarm_refuses_the_finish(server, etcd):
    with Move(server, etcd, relays=False) as move:
        move.start()
        move.command("fence", "--yes")
        move.etcdctl(move.etcd, "alarm", "disarm")
        put(Client(move.etcd), "late")
        move.fails("alarm was disarmed")
        move.etcd.stop()
        for _ in range(2):
            output = move.refusal("finish", "--yes")
            assert "alarm was disarmed" in output, output
            move.process.stop()
            move.process.start()
            eventually("the socket", move.status)
        assert not accepts_put(move.quorate, "early")
        move.etcd.members[0].start()
        move.etcd.members[0].wait_ready()
        move.command("fence", "--yes")
        move.etcd.stop()
        move.command("finish", "--yes")
        equal(keys(move), ["late"])


def a_role_granted_under_the_alarm_is_not_copied(server, etcd):
    with Move(server, etcd, relays=False) as move:
        source = Client(move.etcd)
        source.enable_auth()
        move.credentials = [f"--user=root:{ROOT_PASSWORD}"]
        move.start()
        source.ok("auth/user/add", name="ann", password="one")
        assert "root role" in str(move.command("fence", "--yes"))
        source.ok("auth/user/grant", user="ann", role="root")
        # Neither a running copier nor one that starts may take it.
        for _ in range(2):
            time.sleep(3)
            move.status()
            move.process.stop()
            move.process.start()
            eventually("the socket", move.status)
        move.etcd.stop()
        move.command("finish", "--yes")
        equal(Client(move.quorate).dump()["users"]["ann"], [[], ["one"]])


CASES = [
    a_fence_needs_consent_and_can_be_undone,
    a_lock_never_has_two_holders,
    leases_run_after_a_finish_without_move_run,
    a_disarmed_alarm_refuses_the_finish,
    a_role_granted_under_the_alarm_is_not_copied,
]

"""Switches keep their promises to clients."""

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from urllib.parse import urlsplit

from applications import GENTLE, PROGRESS_FLAGS, GoClients, Kubernetes, Patroni
from copying import put
from deployment import Move
from interop.etcd.workload import ALL, Client
from launcher import b64, equal, eventually, open_stream, request, run


def timed_switch(move, store):
    """Returns how long it held the connections, and the times between which a call may fail."""
    held, ended = move.switch(store)["heldSeconds"], time.time()
    hold = [it for it in move.process.output().splitlines() if '"step":"Hold"' in it][-1]
    return held, (datetime.fromisoformat(json.loads(hold)["timestamp"]).timestamp(), ended)


def switches_under_applications(server, etcd, count, applications):
    flags = {"etcd_flags": PROGRESS_FLAGS, "quorate_flags": PROGRESS_FLAGS}
    with Move(server, etcd, 3, tls=True, **flags) as move:
        move.enable_certificate_users()
        move.start()
        running, holds, spans = [move.enter_context(it(move)) for it in applications], [], []
        move.ready()
        for store in ["quorate", "etcd"] * (count // 2):
            # In this time, the clients reconnect, and a call that fails has no excuse.
            time.sleep(2)
            held, span = timed_switch(move, store)
            holds.append(held)
            spans.append(span)
        print("holds in seconds:", *(f"{it:.2f}" for it in holds), f"; longest {max(holds):.2f}")
        for call in [call for application in running for call in application.finish()]:
            is_excused = (call["Began"] < end and start < call["Ended"] for start, end in spans)
            assert any(is_excused), f"{call} failed outside the switches {spans}"
        move.ready()


def twenty_switches_lose_and_repeat_nothing(server, etcd):
    switches_under_applications(server, etcd, 20, [Patroni, Kubernetes, GoClients])


def four_switches_lose_and_repeat_nothing(server, etcd):
    switches_under_applications(server, etcd, 4, [lambda move: GoClients(move, *GENTLE)])


def the_go_clients_notice_a_repeated_and_a_lost_write(server, etcd):
    with Move(server, etcd, relays=False) as move:
        member, key = move.etcd.members[0], "/clients/counter/0/put"

        def await_next_put():
            def read():
                return member.call("kv/range", key=b64(key)).get("kvs")

            before = read()
            return eventually("a put", lambda: (now := read()) != before and now)[0]

        def restart_after(*command):
            member.stop()
            run(*command, cwd=move.directory)
            member.start()
            member.wait_ready()

        clients = move.enter_context(GoClients(move, "-ttl=60", endpoints=member.url))
        member.call("kv/put", key=b64(key), value=await_next_put()["value"])
        restart_after("cp", "-a", member.data_dir / "member", ".")
        # The second put shows that the first was acknowledged.
        lost = max(int(await_next_put()["mod_revision"]) for _ in range(2))
        restart_after("sh", "-c", 'rm -r "$0"/member && mv member "$0"', member.data_dir)
        eventually("the lost revisions", lambda: Client(move.etcd).revision() > lost + 100)
        wrong = "\n".join(clients.report()["Wrong"])
        for text in f"a write was repeated: {{{key} ", f"a write was lost: {{{key} ", "did not get":
            assert text in wrong, (text, wrong)


def users_keep_their_rights(server, etcd):
    with Move(server, etcd, tls=True) as move:
        move.ctl("cert", "add", move.pki, "ann")
        move.enable_certificate_users()
        move.etcdctl(move.etcd, "user", "add", "bob:secret")
        move.etcdctl(move.etcd, "user", "grant-role", "bob", "keys")
        move.start()
        app, ann = move.certificate("app"), move.certificate("ann")
        for store in "quorate", "etcd":
            assert "tokens end" in str(move.switch(store))
            move.etcdctl(move, *app, "put", "a", store)
            move.etcdctl(move, *ann, "put", "a", store, "--user=bob:secret")
            for command in [*ann, "put", "a", store], [*app, "role", "add", "new"]:
                denied = move.etcdctl(move, *command, succeeds=False)
                assert "permission denied" in denied.stderr, denied


def a_client_beside_the_relays_undoes_the_switch(server, etcd):
    with Move(server, etcd, 2) as move:
        move.start()
        for primary, store in ("etcd", "quorate"), ("quorate", "etcd"):
            url = f"{getattr(move, primary).members[1].url}/v3/watch"
            with open_stream("POST", url, {"create_request": ALL}):
                output = move.refusal("switch", store)
                assert "private ports" in output, output
            equal(move.ready()["primary"], primary)
            move.etcdctl(move, "put", "a", primary)
            move.switch(store)


def clients_that_stall_or_leave_do_not_block_a_switch(server, etcd):
    with Move(server, etcd) as move:
        move.start()
        url, create = f"{move.endpoints}/v3/watch", {"create_request": ALL}
        address = "127.0.0.1", urlsplit(url).port
        for primary, store in (move.etcd, "quorate"), (move.quorate, "etcd"):
            open_stream("POST", url, create).close()
            # One client sends nothing, one half of a request, and one does not read.
            _, upload = (move.enter_context(socket.create_connection(address)) for _ in range(2))
            upload.sendall(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{")
            move.enter_context(open_stream("POST", url, create))
            for _ in range(15):
                put(Client(primary), "unread", "v" * 1_000_000)
            move.ready()
            move.switch(store)


def a_canceled_lock_call_leaves_no_key(server, etcd):
    with Move(server, etcd) as move, ThreadPoolExecutor() as pool:
        move.start()
        for lease in 1, 2:
            move.etcd.call("lease/grant", ID=lease, TTL=600)
        move.etcd.call("lock/lock", name=b64("lock"), lease=1)
        for store in "quorate", "etcd":
            lock = {"name": b64("lock"), "lease": 2}
            pool.submit(request, "POST", f"{move.endpoints}/v3/lock/lock", lock)
            eventually("the waiter", lambda: move.etcd.call("kv/range", **ALL)["count"] == "2")
            move.switch(store)
            equal(getattr(move, store).call("kv/range", **ALL)["count"], "1")


CASES = [
    the_go_clients_notice_a_repeated_and_a_lost_write,
    four_switches_lose_and_repeat_nothing,
    users_keep_their_rights,
    a_client_beside_the_relays_undoes_the_switch,
    clients_that_stall_or_leave_do_not_block_a_switch,
    a_canceled_lock_call_leaves_no_key,
]

"""Switches keep their promises to clients, and survive a crash at each step."""

import itertools
import signal
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from copying import put
from deployment import Clients, Move, leads
from interop.etcd.workload import ALL, Client
from interop.kubernetes.apiserver import ApiServer, config_map, name_of, version_of
from launcher import (
    TIMEOUT,
    Process,
    b64,
    equal,
    eventually,
    new_directory,
    open_stream,
    request,
    run,
)

OTHER = {"etcd": "quorate", "quorate": "etcd"}


def ten_switches_fail_no_call(server, etcd):
    with Move(server, etcd, 3, tls=True) as move, ThreadPoolExecutor() as pool:
        move.start()
        files = {"cafile": "client-ca.crt", "certfile": "client.crt", "keyfile": "client.key"}
        flags = [f"--etcd-{flag}={move.pki}/app/{file}" for flag, file in files.items()]
        api = move.enter_context(ApiServer(move, *flags))
        path, done, holds = api.config_maps("moved"), threading.Event(), []
        move.ctl("move", "check", move.stores[0], *move.credentials)
        watch = api.watch(path, version_of(api.call("GET", path)))

        def write():
            for n in itertools.count():
                api.call("POST", path, config_map(f"item-{n}"))
                equal(name_of(next(watch)[1]), f"item-{n}")
                if done.wait(0.05):
                    return n

        clients, writer = move.enter_context(Clients(move)), pool.submit(write)
        try:
            for store in ["quorate", "etcd"] * 5:
                time.sleep(2)
                holds.append(move.switch(store)["heldSeconds"])
        finally:
            done.set()
        report = clients.finish()
        print("holds in seconds:", *(f"{it:.2f}" for it in holds), f"; longest {max(holds):.2f}")
        print(f"{writer.result()} writes of kube-apiserver; Go clients: {report}")
        equal(report["Failed"], None)
        move.ready()


def count_watches(store):
    pages = (member.send("GET", "/metrics").text for member in store.members)
    return sum(float(it.split("\netcd_debugging_mvcc_watcher_total ")[1].split()[0]) for it in pages)


def many_watch_streams_delay_no_call_or_keepalive(server, etcd, streams=2000):
    with Move(server, etcd, 3, tls=True) as move:
        move.start()
        clients = move.enter_context(Clients(move, f"-streams={streams}"))
        for store in "quorate", "etcd":
            held, began = move.switch(store)["heldSeconds"], time.monotonic()
            eventually("the watches", lambda it=store: count_watches(getattr(move, it)) >= streams)
            print(f"held for {held:.2f} s; all resumed after {time.monotonic() - began:.1f} s")
            move.ready()
        report = clients.finish()
        print(f"Go clients: {report}")
        equal(report["Failed"], None)


def a_proxy_gives_no_client_more_rights(server, etcd):
    with Move(server, etcd, tls=True) as move:
        move.etcdctl(move.etcd, "user", "add", "root:secret")
        move.etcdctl(move.etcd, "auth", "enable")
        move.start()
        as_root = [*move.certificate("app"), "--from-username=root:secret"]
        move.ctl("move", "check", move.stores[0], *as_root)
        refused = move.ctl(*move.haproxy_command(0, "root"), succeeds=False)
        assert 'names the user "root"' in refused.stderr, refused
        unchecked = [it for it in move.haproxy_command(0) if "--trusted-ca-file" not in it]
        assert "--trusted-ca-file" in move.ctl(*unchecked, succeeds=False).stderr
        app = ssl.create_default_context(cafile=move.pki / "app/client-ca.crt")
        app.load_cert_chain(move.pki / "app/client.crt", move.pki / "app/client.key")
        equal(request("GET", f"https://{move.controls[0]}/quorate-move", tls=app).status, 403)
        for store in "quorate", "etcd":
            assert "tokens end" in str(move.switch(store))
            denied = move.etcdctl(move, "put", "a", store, succeeds=False)
            assert "permission denied" in denied.stderr, denied
            move.etcdctl(move, "put", "a", store, "--user=root:secret")
        move.etcdctl(move.etcd, "user", "add", "proxy:secret")
        move.refuses("quorate", "has the rights of")


def a_client_or_a_url_beside_the_proxies_refuses_the_switch(server, etcd):
    with Move(server, etcd, 2) as move:
        move.start()
        for primary, store in (move.etcd, "quorate"), (move.quorate, "etcd"):
            with open_stream("POST", f"{primary.members[1].url}/v3/watch", {"create_request": ALL}):
                move.refuses(store, "1 stream beside the proxies")
            move.ready()
            move.switch(store)
        move.proxies[1].stop()
        move.refuses("quorate", move.controls[1])
        move.proxies[1].start()
        move.process.stop()
        move.controls.pop()
        move.follow()
        move.refuses("quorate", f"advertises {move.public[1]}")
        move.process.stop()
        move.controls.pop()
        move.follow()
        move.refuses("quorate", "does not direct")
        run(*move.proxies[0].command, succeeds=False)


def clients_that_stall_or_leave_do_not_block_a_switch(server, etcd):
    with Move(server, etcd) as move:
        move.start()
        url, create = f"{move.endpoints}/v3/watch", {"create_request": ALL}
        open_stream("POST", url, create).close()
        report = f"{move.endpoints}/quorate-move"
        eventually("the end of the watch", lambda: request("GET", report).json()["streams"] == 0)
        upload = socket.create_connection(("127.0.0.1", urlsplit(url).port))
        move.enter_context(upload)
        upload.sendall(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{")
        for primary, store in (move.etcd, "quorate"), (move.quorate, "etcd"):
            move.enter_context(open_stream("POST", url, create))
            for _ in range(15):
                put(Client(primary), "unread", "v" * 1_000_000)
            move.ready()
            move.switch(store)


def a_frozen_member_does_not_keep_a_watch(server, etcd):
    with Move(server, etcd, 3) as move:
        move.start()
        command = [Path(etcd).with_name("etcdctl"), f"--endpoints={move.public[0]}", "watch"]
        watch = move.enter_context(Process(*command, "--rev=1", "a"))
        move.etcdctl(move, "put", "a", "before")
        watch.expect("before")
        move.etcd.members[0].child.send_signal(signal.SIGSTOP)
        # If the frozen member led, a follower would forward the put to it until the next election.
        others = move.etcd.members[1:]
        leader = eventually("a leader that runs", lambda: next(filter(leads, others), None))
        leader.call("kv/put", key=b64("a"), value=b64("after"))
        watch.expect("after")


def slow_handshakes_fail_no_call_and_end_no_watch(server, etcd):
    """A paused member stands for one that is busy with the handshakes of a thousand streams."""
    with Move(server, etcd, tls=True) as move, ThreadPoolExecutor() as pool:
        move.start()
        command = [Path(etcd).with_name("etcdctl"), f"--endpoints={move.endpoints}"]
        watch = move.enter_context(Process(*command, *move.credentials, "watch", "--rev=1", "a"))
        move.etcdctl(move, "put", "a", "before")
        watch.expect("before")
        member = move.etcd.members[0].child
        member.send_signal(signal.SIGSTOP)
        written = pool.submit(move.etcdctl, move, "put", "a", "after")
        time.sleep(13)
        member.send_signal(signal.SIGCONT)
        written.result()
        watch.expect("after")
        assert "is DOWN" not in move.proxies[0].output()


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


def a_forced_switch_leaves_a_dead_quorate(server, etcd):
    with Move(server, etcd) as move:
        move.start()
        move.switch("quorate")
        move.etcdctl(move, "put", "a", "kept")
        move.ready()
        move.quorate.stop()
        move.process.stop()
        move.process.start()
        eventually("the socket", move.status)
        move.command("finish", succeeds=False)
        assert "may be lost" in str(move.switch("etcd", "--force"))
        equal(move.etcdctl(move, "put", "a", "new", "--prev-kv").stdout, "OK\na\nkept\n")
        move.quorate.members[0].start()
        move.ready()
        run("cp", "-a", "quorate-move", "outdated", cwd=move.directory)
        move.switch("quorate")

        outdated = move.command("run", *move.stores, "--state-dir=outdated", succeeds=False)
        assert "outdated copy" in outdated.stderr, outdated
        first, move.directory = move.process, new_directory()
        move.state = f"--state-dir={move.directory}/quorate-move"
        assert "--take-over" in move.command("run", *move.stores, succeeds=False).stderr
        move.follow("--take-over", "--listen-metrics=127.0.0.1:0")
        equal(first.child.wait(TIMEOUT), 1)
        equal(move.ready()["primary"], "quorate")

        assert "alarm disarm" in move.command("finish").stderr
        assert "corrupt" in Client(move.etcd).call("kv/put", key=b64("a"))["error"]
        move.command("switch", "etcd", succeeds=False)
        move.proxies[0].stop()
        move.proxies[0].start()
        eventually("v2", lambda: request("PUT", f"{move.endpoints}/v2/keys/b", "value=1").ok())
        move.proxies[0].stop()
        assert move.ready()["finished"]


def a_client_left_on_etcd_neither_writes_nor_shares_a_lock(server, etcd):
    etcdctl = Path(etcd).with_name("etcdctl")
    with Move(server, etcd, 3, proxies=False) as move:
        move.start()

        def contend(store):
            command = [etcdctl, f"--endpoints={store.endpoints}", "lock", "--ttl=3", "shared"]
            return move.enter_context(Process(*command))

        move.etcd.call("lease/grant", TTL=600)
        contend(move.etcd).expect("shared/")
        move.switch("quorate")
        for member in move.etcd.members:
            assert "corrupt" in member.send("POST", "/v3/kv/put", {"key": b64("a")}).text
        waiter = contend(move.quorate)
        # etcdctl gives up if a member is killed during its first calls.
        queue, leader = {"key": b64("shared/"), "range_end": b64("shared0")}, move.quorate.leader()
        eventually("the waiter's key", lambda: leader.call("kv/range", **queue)["count"] == "2")
        move.quorate.leader().stop()
        move.etcd.stop()
        time.sleep(1)
        for member in move.etcd.members:
            member.start()
        move.etcd.leader()
        time.sleep(9)
        assert "still running in etcd" in move.command("finish", succeeds=False).stderr
        assert "shared/" not in waiter.output()
        move.etcd.stop()
        waiter.expect("shared/", 2 * TIMEOUT)
        assert move.ready()["finished"]


def interrupt(move, store, step, victim):
    """Kills a process once `move run` logs the step with this number. Returns whether it did."""
    with move.process.log.open() as log:
        log.read()
        command, text = Process(f"{move.server}ctl", "move", "switch", store, move.state), ""
        while text.count("taking a step") <= step and command.is_running():
            text += log.read()
            time.sleep(0.0002)
        is_reached = (text + log.read()).count("taking a step") > step
    if is_reached:
        victim.stop()
        victim.start()
    status = command.child.wait(TIMEOUT)
    assert is_reached or status == 0, command.output()
    return is_reached


def await_lost_calls(move):
    """A call that etcd forwarded to a killed leader lasts until its deadline, and blocks a switch."""
    for url in move.public:
        report = f"{url}/quorate-move"
        eventually("no calls", lambda it=report: request("GET", it).json()["calls"] == 0)


def victims(move):
    proxies = [lambda: move.proxies[0]] if move.proxies else []
    return [lambda: move.process, *proxies, move.etcd.leader, move.quorate.leader]


def kills_during_a_reversible_switch(server, etcd, stride=7):
    """The clients would notice a second writable store, and so would the copy."""
    with Move(server, etcd, 3) as move:
        move.start()
        # On a busy machine, a debug build replays only about 100 revisions a second into etcd.
        clients, kills = move.enter_context(Clients(move, "-ttl=30", "-pause=400ms")), 0
        for number, victim in enumerate(victims(move)):
            for step in range((3 + number) % stride, 15, stride):
                for store in "quorate", "etcd":
                    kills += interrupt(move, store, step, victim())
                    await_lost_calls(move)
                    move.ready()
                    move.switch(store)
        report = clients.finish()
        print(f"{kills} kills; {len(report['Failed'] or [])} of {report['Calls']} calls failed")


def kills_during_a_one_way_switch(server, etcd, cases=((0, 2), (1, 1))):
    for victim, step in cases:
        with Move(server, etcd, 3, proxies=False) as move:
            move.start()
            put(Client(move.etcd), "before")
            assert interrupt(move, "quorate", step, victims(move)[victim]())
            primary = move.ready()["primary"]
            for name in primary, OTHER[primary]:
                move.etcdctl(getattr(move, name), "put", "after", "1", succeeds=name == primary)
            move.switch("quorate")
            move.etcdctl(move.etcd, "put", "late", "1", succeeds=False)
            keys = move.etcdctl(move.quorate, "get", "--prefix", "--keys-only", "").stdout
            equal(keys.split(), ["after", "before"])


def kills_at_every_step(server, etcd):
    kills_during_a_reversible_switch(server, etcd, 1)
    kills_during_a_one_way_switch(server, etcd, itertools.product(range(3), range(7)))


CASES = [
    a_proxy_gives_no_client_more_rights,
    a_client_or_a_url_beside_the_proxies_refuses_the_switch,
    clients_that_stall_or_leave_do_not_block_a_switch,
    a_frozen_member_does_not_keep_a_watch,
    slow_handshakes_fail_no_call_and_end_no_watch,
    a_canceled_lock_call_leaves_no_key,
    a_forced_switch_leaves_a_dead_quorate,
    a_client_left_on_etcd_neither_writes_nor_shares_a_lock,
    kills_during_a_reversible_switch,
    kills_during_a_one_way_switch,
]

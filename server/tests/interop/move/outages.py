"""The way back outlives `move run` and quorate, and the tools name a member that is down."""

import contextlib
import itertools
import json
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from deployment import Move, leads
from interop.etcd.workload import ALL, ROOT_PASSWORD, Client
from launcher import (
    TIMEOUT,
    Process,
    b64,
    equal,
    eventually,
    free_port,
    new_directory,
    request,
    run,
)

# A client ends its session if a hold lasts for two thirds of this, and a hold may last for 3 s.
TTL = 5


def lock_keys(move, store):
    return json.loads(move.etcdctl(store, "get", "--prefix", "lock/", "-wjson").stdout).get("kvs")


def outlast_move_run(move, meanwhile=lambda: None):
    move.start()
    outlast(move, move.process, meanwhile)


def outlast(move, process, meanwhile=lambda: None):
    """Stops the process for five TTLs while quorate serves, and then switches back."""
    holder = move.background(move.endpoints, "lock", f"--ttl={TTL}", "lock")
    holder.expect("lock/")
    held = lock_keys(move, move)
    move.switch("quorate")
    process.stop()
    move.etcdctl(move, "put", "a", "meanwhile")
    meanwhile()
    time.sleep(5 * TTL)
    equal(lock_keys(move, move.etcd), held)
    process.start()
    move.ready()
    move.switch("etcd")
    time.sleep(TTL + 1)
    equal(lock_keys(move, move), held)
    assert holder.is_running(), holder.output()
    equal(move.etcdctl(move.etcd, "get", "a").stdout, "a\nmeanwhile\n")
    # Nothing renews the lease of a dead client any longer.
    holder.stop()
    eventually("the expiry", lambda: not lock_keys(move, move))
    move.ready()


def closes_connections(url):
    """Raises an OSError if the port is not open, or if the request waits."""
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 3) as connection:
        connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
        try:
            return connection.recv(1) == b""
        except ConnectionResetError:
            return True


def the_way_back_outlasts_move_run(server, etcd):
    with Move(server, etcd, 3) as move:

        def restart_relay():
            move.restart_relay(0)
            move.relays[0].until("a closed connection", lambda: closes_connections(move.public[0]))

        outlast_move_run(move, restart_relay)
        request("GET", f"{move.public[0]}/health").ok()


def the_way_back_outlasts_move_run_with_certificate_users(server, etcd):
    with Move(server, etcd, tls=True) as move:
        move.enable_certificate_users()
        outlast_move_run(move)


def the_way_back_outlasts_move_run_with_passwords(server, etcd):
    with Move(server, etcd) as move:
        Client(move.etcd).enable_auth()
        move.credentials = [f"--user=root:{ROOT_PASSWORD}"]
        outlast_move_run(move)


def the_way_back_outlasts_a_firewall_between_move_run_and_etcd(server, etcd):
    with Move(server, etcd) as move:
        move.restore()
        address = f"127.0.0.1:{free_port()}"
        flags = [f"--endpoints={move.etcd.endpoints}", f"--listen-addr={address}"]
        link = move.enter_context(Process(server, "gateway", "start", *flags))
        move.stores[0] = f"--from=http://{address}"
        move.follow()
        move.ready()
        outlast(move, link)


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
        move.refusal("finish", "--yes")
        output = move.refusal("switch", "etcd")
        assert "--force" in output, output
        assert "may be lost" in str(move.switch("etcd", "--force"))
        equal(move.etcdctl(move, "put", "a", "new", "--prev-kv").stdout, "OK\na\nkept\n")
        move.quorate.members[0].start()
        move.ready()
        run("cp", "-a", "quorate-move", "outdated", cwd=move.directory)
        move.switch("quorate")

        assert "outdated copy" in move.refusal("run", *move.stores, "--state-dir=outdated")
        first, move.directory = move.process, new_directory()
        move.state = f"--state-dir={move.directory}/quorate-move"
        assert "--take-over" in move.refusal("run", *move.stores)
        run("cp", move.control_file, move.directory / "quorate-move")
        move.follow("--take-over", "--listen-metrics=127.0.0.1:0")
        equal(first.child.wait(TIMEOUT), 1)
        equal(move.ready()["primary"], "quorate")

        move.command("finish", "--yes")
        assert "corrupt" in Client(move.etcd).call("kv/put", key=b64("a"))["error"]
        move.refusal("switch", "etcd")
        move.restart_relay(0)
        eventually("v2", lambda: request("PUT", f"{move.endpoints}/v2/keys/b", "value=1").ok())
        move.relays[0].stop()
        assert move.ready()["finished"]


def force_past(move, primary, frozen, store):
    """Returns the keys of the puts that were acknowledged meanwhile."""
    keys = (b64(f"{store}/{frozen.name}/{n}") for n in itertools.count())
    acknowledged, done = [next(keys)], threading.Event()
    others = [it for it in zip(primary.members, move.public, strict=True) if it[0] is not frozen]

    def write():
        while not done.wait(0.1):
            # A put that a frozen leader has received could commit once that member runs again.
            for url in (url for member, url in others if leads(member)):
                with contextlib.suppress(OSError):
                    request("POST", f"{url}/v3/kv/put", {"key": (key := next(keys))}).ok()
                    acknowledged.append(key)

    frozen.call("kv/put", key=acknowledged[0])
    frozen.child.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            # The switch begins before the others have noticed.
            time.sleep(1)
            result = move.switch(store, "--force")
        finally:
            done.set()
            frozen.child.send_signal(signal.SIGCONT)
        writer.result()
    assert "may be lost" not in str(result), result
    return acknowledged


def a_forced_switch_past_a_frozen_member_loses_nothing(server, etcd):
    with Move(server, etcd, 3) as move:
        move.start()
        for n in range(move.size):
            for primary, store in (move.etcd, "quorate"), (move.quorate, "etcd"):
                acknowledged = force_past(move, primary, primary.members[n], store)
                stored = getattr(move, store).call("kv/range", **ALL)["kvs"]
                equal(set(acknowledged) - {it["key"] for it in stored}, set())
                move.ready()


def expect_named(move, member, command, endpoints):
    """The command must fail, and name this member in a line that names no other."""

    def is_named():
        done = move.ctl(command, f"--endpoints={endpoints}", succeeds=None)
        lines = (done.stdout + done.stderr).splitlines()
        if done.returncode == 0 or not any(member.name in it and is_bad(it) for it in lines):
            raise OSError(done)
        return True

    eventually(f"{command} to name {member.name}", is_named)


def is_bad(line):
    return any(it in line for it in ("unreachable", "down", "not respond"))


def every_tool_names_a_killed_member(server, etcd):
    with Move(server, etcd, 3) as move:
        move.start()
        for primary, next_primary in (move.etcd, "quorate"), (move.quorate, "etcd"):
            for store in move.etcd, move.quorate:
                member = store.followers()[0]
                relay = move.public[store.members.index(member)]
                member.stop()
                done = move.etcdctl(
                    move, "endpoint", "health", "--cluster", "--command-timeout=2s", succeeds=None
                )
                lines = (done.stdout + done.stderr).splitlines()
                unhealthy = [it.split()[0] for it in lines if " is unhealthy" in it]
                equal(unhealthy, [relay] if store is primary else [])
                equal(sum(" is healthy" in it for it in lines), 3 - len(unhealthy))
                for endpoints in [store.endpoints] + [move.endpoints] * (store is primary):
                    # `doctor` does not examine etcd.
                    for command in ["status"] + ["doctor"] * (store is move.quorate):
                        expect_named(move, member, command, endpoints)
                move.refuses(next_primary, member.url)
                member.start()
                move.ready()
            move.switch(next_primary)


CASES = [
    the_way_back_outlasts_move_run,
    the_way_back_outlasts_move_run_with_certificate_users,
    the_way_back_outlasts_move_run_with_passwords,
    the_way_back_outlasts_a_firewall_between_move_run_and_etcd,
    a_forced_switch_leaves_a_dead_quorate,
    a_forced_switch_past_a_frozen_member_loses_nothing,
    every_tool_names_a_killed_member,
]

"""A crash at any step of a switch, a fence or a finish never leaves two writable stores."""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

from applications import GENTLE, GoClients
from copying import put
from deployment import Move
from interop.etcd.workload import Client
from launcher import TIMEOUT, Process, b64, equal, eventually, request

VICTIMS = {
    "move run": lambda move: move.process,
    "a relay": lambda move: move.relays[0],
    "etcd's leader": lambda move: move.etcd.leader(),
    "quorate's leader": lambda move: move.quorate.leader(),
}


def interrupt(move, arguments, step, victim, check):
    """Kills a process at the step with this number, and restarts it after calling `check`.

    Returns the command, or None if that has fewer steps.
    """
    with move.process.log.open() as log:
        log.read()
        command, text = Process(f"{move.server}ctl", "move", *arguments, move.state), ""
        while text.count("taking a step") <= step and command.is_running():
            text += log.read()
            time.sleep(0.0002)
        is_reached = (text + log.read()).count("taking a step") > step
    if is_reached:
        victim.stop()
        check()
        victim.start()
    status = command.child.wait(TIMEOUT)
    assert is_reached or status == 0, command.output()
    return command if is_reached else None


def cluster_behind(url):
    """The ID of the cluster to which a relay leads, unless it holds or closes connections."""
    with contextlib.suppress(OSError):
        status = request("POST", f"{url}/v3/maintenance/status", {}, timeout=0.5).ok().json()
        return status["header"]["cluster_id"]
    return None


def kills_during_switches(server, etcd, stride=7):
    """A second writable store would also break the copy, or the history that the clients check."""
    with Move(server, etcd, 3) as move, ThreadPoolExecutor() as pool:
        move.start()

        def check_routes():
            # Otherwise the switch goes on between the requests.
            if not move.process.is_running():
                assert len({*pool.map(cluster_behind, move.public)} - {None}) <= 1

        clients, kills = move.enter_context(GoClients(move, *GENTLE)), 0
        for number, victim in enumerate(VICTIMS.values()):
            for step in itertools.count((3 + number) % stride, stride):
                before = kills
                for store in "quorate", "etcd":
                    if interrupt(move, ["switch", store], step, victim(move), check_routes):
                        kills += 1
                    move.ready()
                    move.switch(store)
                if kills == before:
                    break
        print(f"{kills} kills")
        clients.finish()
        move.ready()


def accepts_put(store, key):
    """Whether the store takes a write. It must do so, or else refuse it for the move."""

    def respond():
        response = store.leader().send("POST", "/v3/kv/put", {"key": b64(key)})
        is_refused = any(it in response.text for it in ("corrupt", "quoratectl move"))
        return "refused" if is_refused else response.ok()

    return eventually("a response to a put", respond) != "refused"


def keys(move):
    return move.etcdctl(move.quorate, "get", "--prefix", "--keys-only", "").stdout.split()


def kills_during_a_fence(server, etcd, stride=3):
    with Move(server, etcd, 3, relays=False) as move:
        move.start()
        written, kills = [], 0

        def check():
            assert not accepts_put(move.quorate, "refused")
            if accepts_put(move.etcd, key := f"{len(written):03}"):
                written.append(key)

        for number, name in enumerate(["move run", "etcd's leader", "quorate's leader"]):
            for step in itertools.count((2 + number) % stride, stride):
                assert accepts_put(move.etcd, key := f"{len(written):03}")
                written.append(key)
                interrupted = interrupt(move, ["fence", "--yes"], step, VICTIMS[name](move), check)
                move.ready()
                check()
                move.command("fence", "--yes")
                assert not any(accepts_put(it, "refused") for it in (move.etcd, move.quorate))
                equal(keys(move), written)
                move.switch("etcd")
                move.ready()
                if not interrupted:
                    break
                kills += 1
        print(f"{kills} kills")


def kill_during_a_finish(server, etcd, relays, name, step):
    with Move(server, etcd, 3, relays=relays) as move:
        put(Client(move.etcd), "before")
        move.start()
        if relays:
            move.switch("quorate")
        else:
            move.command("fence", "--yes")
            move.etcd.stop()

        def check():
            if relays:
                expected = move.quorate.leader().call("maintenance/status")["header"]["cluster_id"]
                assert {*map(cluster_behind, move.public)} <= {expected, None}

        interrupted = interrupt(move, ["finish", "--yes"], step, VICTIMS[name](move), check)
        for member in move.quorate.members:
            member.wait_ready()
        eventually("the socket", move.status)
        move.command("finish", "--yes")
        assert move.ready()["finished"]
        if not relays:
            for member in move.etcd.members:
                member.start()
        assert accepts_put(move.quorate, "after")
        # No client of a relay reaches etcd, so a finish only warns if it cannot raise the alarm.
        has_warned = relays and interrupted and "may still take writes" in interrupted.output()
        assert has_warned or not accepts_put(move.etcd, "late")
        check()
        equal(keys(move), ["after", "before"])
        return interrupted


def kills_during_a_finish(server, etcd):
    assert kill_during_a_finish(server, etcd, True, "move run", 1)
    assert kill_during_a_finish(server, etcd, False, "quorate's leader", 1)


def kills_at_every_step(server, etcd):
    kills_during_switches(server, etcd, 1)
    kills_during_a_fence(server, etcd, 1)
    for relays, name in itertools.product((True, False), ("move run", "quorate's leader")):
        kill_at_every_step_of_a_finish(server, etcd, relays, name)
    # Without relays, etcd has stopped before a finish.
    kill_at_every_step_of_a_finish(server, etcd, True, "etcd's leader")


def kill_at_every_step_of_a_finish(server, etcd, relays, name):
    step = 0
    while kill_during_a_finish(server, etcd, relays, name, step):
        step += 1
    print(f"{step} kills of {name} during a finish {'with' if relays else 'without'} relays")


CASES = [kills_during_switches, kills_during_a_fence, kills_during_a_finish]

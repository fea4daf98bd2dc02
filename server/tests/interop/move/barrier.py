"""A write whose connection a switch has closed does not commit in etcd afterwards."""

import contextlib
import itertools
import queue
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from copying import compare
from deployment import Move
from interop.etcd.workload import ALL
from launcher import b64, eventually, free_url, request

DELAY_SECONDS = 1


def address(url):
    return "127.0.0.1", urlsplit(url).port


def in_background(function, *arguments):
    """A broken connection just ends the thread."""

    def guarded():
        with contextlib.suppress(OSError):
            function(*arguments)

    threading.Thread(target=guarded, daemon=True).start()


class SlowLink:
    """A proxy on an etcd member's peer URL, which delays the messages that the member sends.

    Those are the proxy's responses, since etcd's members fetch each other's messages.
    """

    def __init__(self, move, member):
        self.is_stalled, self.repaired, self.hidden = False, threading.Event(), free_url()
        member.stop()
        self.listener = move.enter_context(socket.create_server(address(member.peer)))
        member.command.append(f"--listen-peer-urls={self.hidden}")
        move.etcd.leader()
        in_background(self.accept)
        member.start()
        member.wait_ready()

    def accept(self):
        while True:
            in_background(self.connect, self.listener.accept()[0])

    def connect(self, peer):
        own, in_flight = socket.create_connection(address(self.hidden)), queue.SimpleQueue()
        in_background(self.deliver, in_flight, peer)
        in_background(self.receive, own, in_flight)
        while data := peer.recv(65536):
            own.sendall(data)
        own.shutdown(socket.SHUT_RDWR)

    def receive(self, own, in_flight):
        while data := own.recv(65536):
            in_flight.put((time.monotonic() + DELAY_SECONDS, data))
        in_flight.put(None)

    def deliver(self, in_flight, peer):
        for due, data in iter(in_flight.get, None):
            self.repaired.wait(due - time.monotonic())
            if self.is_stalled:
                self.repaired.wait()
            peer.sendall(data)
        peer.shutdown(socket.SHUT_RDWR)


def stall_during_hold(move, link, switch):
    """Stalls the link until the switch has ended, or waits at its barrier.

    With a fixed delay, the messages would arrive in time whenever the machine slows the switch.
    """
    eventually("the hold", lambda: switch.done() or "Hold" in move.steps())
    link.is_stalled = True

    def waits_at_barrier():
        before = move.steps()[-1]
        time.sleep(0.1)
        return before == move.steps()[-1] == "Barrier"

    eventually("the barrier", lambda: switch.done() or waits_at_barrier())
    link.repaired.set()


def no_write_commits_after_the_barrier(server, etcd):
    with Move(server, etcd, 3) as move, ThreadPoolExecutor(100) as pool:
        # A read of `move run` at this member would be a barrier too, so --from lists it last.
        delayed, relay, puts = move.etcd.members[-1], move.public[-1], {}
        link = SlowLink(move, delayed)
        move.start()

        def write():
            for key in map(b64, map(str, itertools.count())):
                puts[key] = pool.submit(request, "POST", f"{relay}/v3/kv/put", {"key": key})
                if link.repaired.wait(0.1) or link.is_stalled:
                    return

        writer = pool.submit(write)
        try:
            eventually("a put", lambda: any(it.done() for it in list(puts.values())))
            switch = pool.submit(move.switch, "quorate")
            stall_during_hold(move, link, switch)
        finally:
            link.repaired.set()
        held, _ = switch.result()["heldSeconds"], writer.result()
        interrupted = {key for key, put in puts.items() if put.exception()}
        # This follows all that the member has proposed.
        delayed.call("maintenance/alarm")

        def settled():
            status = move.status()
            assert "broken" not in str(status["findings"]), status
            return status["passed"]

        eventually("a passing status", settled)
        compare(move, 2)
        applied = interrupted & {it["key"] for it in move.quorate.call("kv/range", **ALL)["kvs"]}
        print(f"held for {held:.2f} s; {len(applied)} of {len(interrupted)} failed puts committed")
        assert applied, "no put was on its way to the leader"


CASES = [no_write_commits_after_the_barrier]

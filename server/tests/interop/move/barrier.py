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

# Longer than a switch takes without the barrier, and short enough for one with it to succeed.
DELAY_SECONDS = 1.5


def address(url):
    return "127.0.0.1", urlsplit(url).port


def in_background(function, *arguments):
    """A broken connection just ends the thread."""

    def guarded():
        with contextlib.suppress(OSError):
            function(*arguments)

    threading.Thread(target=guarded, daemon=True).start()


def forward(source, target, delay):
    in_flight = queue.SimpleQueue()

    def deliver():
        for due, data in iter(in_flight.get, None):
            time.sleep(max(0, due - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

    in_background(deliver)
    try:
        while data := source.recv(65536):
            in_flight.put((time.monotonic() + delay, data))
    finally:
        in_flight.put(None)


def delay_messages_from(move, member):
    """Puts a proxy on the member's peer URL, which delays only the responses.

    Each etcd member fetches the messages of another as the endless response to a request.
    """
    member.stop()
    listener, hidden = move.enter_context(socket.create_server(address(member.peer))), free_url()
    member.command.append(f"--listen-peer-urls={hidden}")

    def connect(peer):
        own = socket.create_connection(address(hidden))
        in_background(forward, peer, own, 0)
        forward(own, peer, DELAY_SECONDS)

    def accept():
        while True:
            in_background(connect, listener.accept()[0])

    move.etcd.leader()
    in_background(accept)
    member.start()
    member.wait_ready()


def no_write_commits_after_the_barrier(server, etcd):
    with Move(server, etcd, 3) as move, ThreadPoolExecutor(100) as pool:
        # A read of `move run` at this member would be a barrier too, so --from lists it last.
        delayed, relay, done, puts = move.etcd.members[-1], move.public[-1], threading.Event(), {}
        delay_messages_from(move, delayed)
        move.start()

        def write():
            for key in map(b64, map(str, itertools.count())):
                puts[key] = pool.submit(request, "POST", f"{relay}/v3/kv/put", {"key": key})
                if done.wait(0.05):
                    return

        writer = pool.submit(write)
        try:
            eventually("a put", lambda: any(it.done() for it in list(puts.values())))
            held = move.switch("quorate")["heldSeconds"]
        finally:
            done.set()
        writer.result()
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

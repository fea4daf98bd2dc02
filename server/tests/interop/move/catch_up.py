"""Measures how a copy of 1 GiB catches up with a busy etcd. Use an optimized build."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from deployment import Move
from interop.etcd.workload import Client
from launcher import Process, b64

VALUE_BYTES, TXN_PUTS, COMPACTION_SECONDS = 4096, 128, 300


def fill(client):
    def write(batch):
        keys = (b64(f"/data/{batch:05}/{n:03}") for n in range(TXN_PUTS))
        client.ok("kv/txn", success=[{"request_put": {"key": it, "value": value}} for it in keys])

    value = b64("v" * VALUE_BYTES)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range((1 << 30) // VALUE_BYTES // TXN_PUTS)))


def keep_compacting(client, done):
    """Keeps only the newest second, which is harder on a watch than etcd's own schedule."""
    for count in itertools.count():
        if done.wait(COMPACTION_SECONDS):
            return count
        revision = client.revision()
        time.sleep(1)
        client.ok("kv/compaction", revision=revision)


def a_large_copy_catches_up(server, etcd):
    flags = ["--quota-backend-bytes=8000000000"]
    with Move(server, etcd, relays=False, etcd_flags=flags) as move, ThreadPoolExecutor() as pool:
        client, done = Client(move.etcd), threading.Event()
        fill(client)
        bench = ["bench", "--api=v3", "--clients=256", f"--endpoints={move.etcd.endpoints}"]
        before = client.revision()
        move.ctl(*bench, "--duration=10s")
        peak = (client.revision() - before) // 10
        client.ok("kv/compaction", revision=client.revision())
        compactions = pool.submit(keep_compacting, client, done)
        try:
            load = [f"--rate={peak // 2}", "--duration=20m"]
            move.enter_context(Process(f"{server}ctl", *bench, *load))
            loaded, before = time.monotonic(), client.revision()
            move.restore()
            began, backlog = time.monotonic(), client.revision() - before
            move.follow()
            move.ready(900)
            seconds = time.monotonic() - began
            print(f"peak {peak}/s; {backlog} revisions behind; verified after {seconds:.0f} s")
            time.sleep(max(0, loaded + COMPACTION_SECONDS + 20 - time.monotonic()))
            lag = move.ready()["lag"]
        finally:
            done.set()
        rate = (client.revision() - before) / (time.monotonic() - loaded)
        print(f"{rate:.0f} writes/s; lag {lag} after {compactions.result()} compactions")
        print(f"move run took {move.process.peak_memory() >> 20} MiB")

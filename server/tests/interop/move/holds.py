"""Measures how long a switch holds connections, and what a relay costs. Use an optimized build."""

import json
import statistics
import time

from applications import GoClients
from deployment import Move, gauge
from launcher import eventually
from switching import timed_switch

SWITCHES, ROUNDS = 10, 3


def count_watches(store):
    return sum(gauge(member, "etcd_debugging_mvcc_watcher_total") for member in store.members)


def summary(seconds):
    return f"median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s"


def measure_switches(move, connections):
    holds, resumptions = [], []

    def await_watches(store):
        eventually("the watches", lambda: count_watches(getattr(move, store)) > connections)

    with GoClients(move, f"-connections={connections}", "-ttl=30") as clients:
        await_watches("etcd")
        for store in ["quorate", "etcd"] * (SWITCHES // 2):
            move.ready()
            held, (began, _) = timed_switch(move, store)
            holds.append(held)
            await_watches(store)
            resumptions.append(time.time() - began)
        print(f"{connections} connections with quiet watches: held for {summary(holds)}")
        print(f"from the start of the hold until all have resumed: {summary(resumptions)}")
        clients.finish()


def the_hold_with_few_and_many_connections(server, etcd):
    with Move(server, etcd, 3, tls=True) as move:
        move.start()
        for connections in 0, 2000:
            measure_switches(move, connections)
        print(f"a relay took up to {max(it.peak_memory() for it in move.relays) >> 20} MiB")


def the_cost_of_a_relay(server, etcd):
    """quorate serves alone, so that no replay competes for the CPUs."""
    with Move(server, etcd, 3, tls=True) as move:
        move.start()
        move.switch("quorate")
        move.command("finish", "--yes")
        move.etcd.stop()
        routes = {"direct": move.quorate.endpoints, "relayed": move.endpoints}
        for workload, clients in ("put", 1), ("put", 64), ("get", 1), ("get", 64):
            reports = {name: [] for name in routes}
            for name in [*routes] * ROUNDS:
                flags = [f"--endpoints={routes[name]}", "--no-sync", *move.credentials, "--json"]
                done = move.ctl("bench", workload, f"--clients={clients}", "--duration=3s", *flags)
                reports[name].append(json.loads(done.stdout))
            for name, runs in reports.items():
                assert not any(it["failed"] or it["refused"] for it in runs), runs
                rate = statistics.median(it["perSecond"] for it in runs)
                latencies = [it["latencyMs"] for it in runs]
                p50, p99 = (statistics.median(it[p] for it in latencies) for p in ("p50", "p99"))
                print(f"{workload}, {clients} in flight, {name}: {rate:.0f}/s,", end=" ")
                print(f"p50 {p50:.2f} ms, p99 {p99:.2f} ms")

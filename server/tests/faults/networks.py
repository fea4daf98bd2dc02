#!/usr/bin/env python3
"""Runs three members on awkward networks, inside throwaway network namespaces.

Needs unshare, ip, tc, nft, curl, socat, Go and user namespaces. LOAD_SECONDS (default 15) sets the
length of the two cases with load.
"""

import contextlib
import itertools
import os
import re
import signal
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (
    Member,
    Process,
    argument_parser,
    build_go,
    enter_namespaces,
    equal,
    eventually,
    new_directory,
    run,
    run_cases,
)

NUMBERS = (1, 2, 3)
URL = "http://127.0.0.1:2379"
TIMEOUT = 30


class Network:
    """Each member has its own namespace, linked to one bridge. Clients use a member's loopback."""

    ids = itertools.count()

    def __init__(self, server):
        self.server, self.name = server, f"net{next(self.ids)}"
        run("ip", "link", "add", self.name, "up", "type", "bridge")
        for n in NUMBERS:
            host = f"{self.name}m{n}"
            for line in (
                f"netns add {host}",
                f"link add {host} up master {self.name} type veth peer name eth0 netns {host}",
                f"-n {host} address add 10.0.0.{n}/24 dev eth0",
                # Without offloading, each packet is dropped separately, as on a wire.
                f"-n {host} link set eth0 up gso_max_segs 1",
                f"-n {host} link set lo up",
            ):
                run("ip", *line.split())

    def enter(self, n):
        return ["ip", "netns", "exec", f"{self.name}m{n}"]

    def everywhere(self, line):
        """In `line`, N stands for the member's number."""
        for n in NUMBERS:
            run(*self.enter(n), *line.replace("N", str(n)).split())

    def drop(self, packets, verdict="drop"):
        self.everywhere(
            "nft add table inet test;"
            " add chain inet test input { type filter hook input priority 0; };"
            f" add rule inet test input iifname eth0 {packets} {verdict}"
        )

    @contextlib.contextmanager
    def members(self, host="10.0.0.N", flags=()):
        """Runs the members, and yields the first. `running` has all of them."""
        peers = {f"m{n}": f"http://{host.replace('N', str(n))}:2380" for n in NUMBERS}
        listen = "--listen-peer-urls=http://0.0.0.0:2380"
        with contextlib.ExitStack() as stack:
            self.running = [
                Member(self.server, f"m{n}", peers, listen, *flags, url=URL, prefix=self.enter(n))
                for n in NUMBERS
            ]
            yield [stack.enter_context(member) for member in self.running][0]

    def put(self, n, data="value=small", seconds=20):
        curl = ["curl", "-fsS", f"-m{seconds}", "-o/dev/null", "-XPUT", "-d", data]
        curl.append(f"{URL}/v2/keys/key")
        return run(*self.enter(n), *curl, succeeds=None).returncode == 0

    def await_write(self, n=1):
        eventually(f"a write through m{n}", lambda: self.put(n), TIMEOUT)

    def metric(self, name):
        """The value on each member."""
        pages = (run(*self.enter(n), "curl", "-fsS", "-m5", f"{URL}/metrics") for n in NUMBERS)
        return [re.search(rf"(?m)^{name} (.*)", page.stdout)[1] for page in pages]

    def leader(self):
        for n in NUMBERS:
            self.await_write(n)
        return NUMBERS[self.metric("etcd_server_is_leader").index("1")]

    def await_connections(self, n, port):
        """Waits until both other members hold a TCP connection to this port."""
        listing = [*self.enter(n), "ss", "-Ht", "state", "established", f"sport = :{port}"]
        eventually("idle connections", lambda: run(*listing).stdout.count("\n") >= 2, TIMEOUT)

    def elections(self):
        names = ["quorate_term", "etcd_server_leader_changes_seen_total"]
        return {name: self.metric(name) for name in names}


def large_writes_cause_no_election(network):
    """Each 1.4 MiB value occupies the leader's link for longer than an election timeout."""
    network.everywhere("tc qdisc add dev eth0 root tbf rate 10mbit burst 32kb latency 400ms")
    large = new_directory() / "large"
    large.write_text("value=" + "0" * 1_468_006)
    with network.members():
        leader = network.leader()
        before, results = network.elections(), []
        end = time.monotonic() + int(os.environ.get("LOAD_SECONDS", 15))
        while time.monotonic() < end:
            results.append(network.put(leader, f"@{large}"))
        print(f"{results.count(True)} writes succeeded, {results.count(False)} failed; {before}")
        equal(network.elections(), before)
        assert all(results), "writes failed"


def slow_link(server):
    large_writes_cause_no_election(Network(server))


def lossy_link(server):
    network = Network(server)
    network.drop("numgen random mod 100 < 2")
    large_writes_cause_no_election(network)


def tcp_only(server):
    network = Network(server)
    network.drop("udp dport 2380")
    with network.members() as first:
        first.expect("TCP port is open; check that the firewall allows UDP port 2380", TIMEOUT)
        network.everywhere("nft delete table inet test")
        network.await_write()


def small_mtu(server):
    network = Network(server)
    network.everywhere("ip link set eth0 mtu 1200")
    with network.members() as first:
        first.expect("MTU is 1200, but QUIC needs at least 1228", TIMEOUT)
        network.everywhere("ip link set eth0 mtu 1228")
        network.await_write()


def dual_stack(server):
    network = Network(server)
    network.everywhere("ip address add fd00::N/64 dev eth0 nodad")
    with network.members("[fd00::N]"):
        network.await_write()


def link_local(server):
    network = Network(server)
    network.everywhere("ip address add fe80::N/64 dev eth0 nodad")
    with network.members("[fe80::N%25eth0]"):
        network.await_write()


def killed_leader(server):
    """The first election may take 20 s. A write times out before a second one could begin."""
    network = Network(server)
    with network.members(flags=["--election-timeout=10000"]):
        leader = network.leader()
        network.await_connections(leader, 2380)
        network.running[leader - 1].stop()
        assert network.put(leader % 3 + 1, seconds=8), "the leader was not replaced early"


@contextlib.contextmanager
def keeps_leader(network):
    """Yields the leader's number, and a function that freezes it for 0.4 s."""
    with network.members():
        leader, before = network.leader(), network.elections()
        process = network.running[leader - 1].child

        def freeze():
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.4)
            process.send_signal(signal.SIGCONT)
            assert all(network.put(n) for n in NUMBERS), "a write failed"

        yield leader, freeze
        equal(network.elections(), before)


def rejected_tcp(server):
    network = Network(server)
    with keeps_leader(network) as (_, freeze):
        freeze()
        network.drop("tcp dport 2380", "reject")
        freeze()


def restarted_sidecar(server):
    """As in a service mesh, TCP to the peer ports reaches another process."""
    network = Network(server)
    network.everywhere(
        "nft add table ip mesh; add chain ip mesh inbound { type nat hook prerouting priority 0; };"
        " add rule ip mesh inbound tcp dport 2380 dnat to 10.0.0.N:15006"
    )
    # The relay forks for each connection. In a PID namespace, its children end with it.
    relay = ["unshare", "--pid", "--kill-child", "socat"]
    relay += ["TCP-LISTEN:15006,fork,reuseaddr", "TCP:127.0.0.1:2380"]
    with keeps_leader(network) as (leader, freeze), Process(*network.enter(leader), *relay) as it:
        for _ in range(3):
            network.await_connections(leader, 15006)
            # After a connection of less than 0.1 s, a follower keeps backing off. It could then
            # find the port closed only during the freeze, which looks like a crash.
            time.sleep(0.5)
            it.stop()
            for n in NUMBERS * 10:
                assert network.put(n), "a write failed"
            freeze()
            it.start()


def crowded_leader(server):
    """Idle connections evict each other at its peer port, and clients keep its threads busy."""
    network = Network(server)
    idle = "for n in {1..200}; do exec {fd}<>/dev/tcp/127.0.0.1/2380; done; echo open; read"
    load = [Path(server).with_name("quoratectl"), "--api=v2", "bench", "get", "--local"]
    load += ["--duration=20s"]
    with (
        keeps_leader(network) as (leader, freeze),
        Process(*network.enter(leader), "bash", "-c", idle) as crowd,
        Process(*network.enter(leader), *load) as clients,
    ):
        crowd.expect("open")
        for _ in range(3):
            freeze()
        assert clients.is_running() or clients.child.returncode == 0, clients.output()


def cut_follower(server):
    """Go's calls run into their deadline of 5 s at a follower whose link to its peers is cut."""
    client, network = build_go(Path(__file__).with_name("transactions")), Network(server)
    run("ip", "address", "add", "10.0.0.100/24", "dev", network.name)
    with network.members(flags=["--listen-client-urls=http://0.0.0.0:2379"]):
        follower = network.enter(network.leader() % 3 + 1)
        peers = [f"10.0.0.{n}" for n in NUMBERS]
        rules = (
            "add table inet cut; add chain inet cut input { type filter hook input priority 0; };"
            " add chain inet cut output { type filter hook output priority 0; };"
            f" add rule inet cut input iifname eth0 ip saddr {{ {', '.join(peers)} }} drop;"
            f" add rule inet cut output oifname eth0 ip daddr {{ {', '.join(peers)} }} drop"
        )
        with Process(client, *(f"{peer}:2379" for peer in peers)) as calls:
            cuts = itertools.cycle([7, 2, 6, 3, 5, 4])
            while calls.is_running():
                time.sleep(2)
                run(*follower, "nft", rules)
                time.sleep(next(cuts))
                run(*follower, "nft", "delete table inet cut")
            print(calls.output(), end="")
            equal(calls.child.returncode, 0)
            assert "failed 0," not in calls.output(), "no call has met its deadline"


def main():
    cases = [slow_link, lossy_link, tcp_only, small_mtu, dual_stack, link_local]
    cases += [killed_leader, rejected_tcp, restarted_sidecar, crowded_leader, cut_follower]
    cases = {case.__name__.replace("_", "-"): case for case in cases}
    parser = argument_parser(__doc__)
    parser.add_argument("cases", nargs="*", help=f"{', '.join(cases)}; by default all")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - cases.keys():
        parser.error(f"there is no case {', '.join(unknown)}")
    enter_namespaces()
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    chosen = [cases[name] for name in arguments.cases or cases]
    run_cases("network", chosen, os.path.abspath(arguments.server))


if __name__ == "__main__":
    main()

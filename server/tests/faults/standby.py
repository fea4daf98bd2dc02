#!/usr/bin/env python3
"""Tests the promises of docs/standby.md with two sites 30 ms apart."""

import contextlib
import itertools
import json
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (
    Cluster,
    Member,
    argument_parser,
    b64,
    enter_namespaces,
    equal,
    eventually,
    new_directory,
    open_stream,
    run,
    run_cases,
)
from two_sites import FIRST_SITE, Link, address

FIRST, SECOND = ["a1", "a2", "a3"], ["b1", "b2", "b3"]
LOAD_KEYS = {"key": b64("load/"), "range_end": b64("load0")}
STOP_SECONDS_MAX = 15


class Sites(contextlib.ExitStack):
    """Three voters in the first site, and three learners in the second."""

    def __init__(self, server, link):
        super().__init__()
        link.cut.clear()
        self.server, self.members = server, {}
        self.peers = {name: f"http://{address(name)}:2380" for name in FIRST}
        for name in FIRST:
            self.start(name, prefix=FIRST_SITE)
        self["a1"].wait_ready()
        for name in SECOND:
            self.peers[name] = f"http://{address(name)}:2380"
            self["a1"].call("cluster/member/add", peerURLs=[self.peers[name]], isLearner=True)
            self.start(name, "--initial-cluster-state=existing")
        eventually("six healthy members", lambda: self.ctl("status", succeeds=None).returncode == 0)
        self.id = f"{int(self['a1'].call('maintenance/status')['header']['cluster_id']):x}"

    def __getitem__(self, name):
        return self.members[name]

    def start(self, name, *flags, prefix=()):
        url = f"http://{address(name)}:2379"
        member = Member(self.server, name, self.peers, *flags, url=url, prefix=prefix)
        self.members[name] = self.enter_context(member)

    def command(self, *arguments, via="b1"):
        return [f"{self.server}ctl", f"--endpoints={self[via].url}", *arguments]

    def ctl(self, *arguments, **options):
        return run(*self.command(*arguments), stdin=subprocess.DEVNULL, **options)

    def voters(self):
        members = self["b1"].call("cluster/member/list", linearizable=True)["members"]
        return sorted(it["name"] for it in members if not it.get("isLearner"))

    def force(self, *flags):
        self["b1"].stop(signal.SIGTERM)
        self["b1"].start("--force-new-cluster", *flags)
        self["b1"].wait_ready()

    def await_notice(self, names):
        began = time.monotonic()
        for name in names:
            equal(self[name].child.wait(began + STOP_SECONDS_MAX - time.monotonic()), 1)
            assert (self[name].data_dir / "replaced").exists(), self[name].tail()
        print(f"{', '.join(names)} stopped within {time.monotonic() - began:.1f} s")


def write_until(is_done, member, lease):
    """Writes and renews without a retry. Returns the keys, and the longest time for one."""
    keys, longest = [], 0
    while not is_done.wait(0.005):
        keys.append(b64(f"load/{member.name}/{len(keys)}"))
        began = time.monotonic()
        member.call("kv/put", key=keys[-1], lease=lease)
        longest = max(longest, time.monotonic() - began)
        if len(keys) % 10 == 0:
            assert member.call("lease/keepalive", ID=lease)["result"].get("TTL"), "lease expired"
    return keys, longest


def watched_keys(stream):
    keys = []
    while b64("load/end") not in keys[-1:]:
        events = json.loads(stream.readline())["result"].get("events", [])
        keys += [event["kv"]["key"] for event in events]
    return keys[:-1]


def kill_switchover(sites, voters, steps_begun, delay):
    command = sites.command("member", "switchover", *voters)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as ctl:
        begun = (line for line in ctl.stderr if re.match("Promoting|Demoting", line))
        assert next(itertools.islice(begun, steps_begun - 1, None), None), "too few steps"
        time.sleep(delay)
        ctl.kill()


def a_switchover_loses_nothing_also_when_killed_at_each_step(server, link):
    with ThreadPoolExecutor(12) as threads, Sites(server, link) as sites:
        members, is_done = sites.members.values(), threading.Event()
        watch = {"create_request": LOAD_KEYS}
        streams = [open_stream("POST", f"{it.url}/v3/watch", watch) for it in members]
        assert all(json.loads(it.readline())["result"]["created"] for it in streams)
        watches = [threads.submit(watched_keys, it) for it in streams]
        lease = sites["b1"].call("lease/grant", TTL=10)["ID"]
        writers = [threads.submit(write_until, is_done, it, lease) for it in members]
        # The first round trip is not interrupted.
        for step, (voters, delay) in itertools.product(range(7), [(SECOND, 0.02), (FIRST, 0)]):
            if step:
                kill_switchover(sites, voters, step, delay)
            sites.ctl("member", "switchover", *voters)
            equal(sites.voters(), voters)
        is_done.set()
        keys, pauses = zip(*(it.result() for it in writers), strict=True)
        written = sorted(itertools.chain(*keys))
        equal(sorted(it["key"] for it in sites["b1"].call("kv/range", **LOAD_KEYS)["kvs"]), written)
        sites["b1"].call("kv/put", key=b64("load/end"))
        for it in watches:
            equal(sorted(it.result()), written)
        print(f"14 switchovers, {len(written)} writes; the longest took {max(pauses) * 1e3:.0f} ms")


def opposite_switchovers_leave_three_voters(server, link):
    with Sites(server, link) as sites, ThreadPoolExecutor(2) as threads:
        for name in SECOND:
            sites.ctl("member", "promote", name)
        assert "switchover" in sites.ctl("doctor", succeeds=None).stdout

        def switch(voters):
            return sites.ctl("member", "switchover", *voters, succeeds=None).stderr

        outputs = list(threads.map(switch, [FIRST, SECOND]))
        assert len(sites.voters()) >= 3, outputs


def a_learner_that_is_down_lags_and_prevents_a_switchover(server, link):
    with Sites(server, link) as sites:
        sites["b3"].stop()
        assert "b3" in sites.ctl("member", "switchover", *SECOND, succeeds=False).stderr
        equal(sites.voters(), FIRST)
        leader = next(filter(Member.is_leader, sites.members.values()))

        def lag():
            metrics = leader.send("GET", "/metrics").text
            return float(re.search(r'follower_lag_seconds{peer="b3"} (.*)', metrics)[1])

        leader.call("kv/put", key=b64("missed"))
        first = eventually("a lag", lag)
        eventually("a growing lag", lambda: lag() > first + 1)
        sites["b3"].start()
        eventually("no lag", lambda: lag() == 0)


def a_site_that_was_cut_off_stops_and_keeps_its_writes(server, link):
    with Sites(server, link) as sites:
        link.cut.set()
        run(*FIRST_SITE, *sites.command("put", "late", "write", via="a1"))
        sites.force(f"--replaces-cluster={sites.id}")
        sites.await_notice(["b2", "b3"])
        # By then the old site has given up its connection, and dials at the longest interval.
        for name in FIRST:
            sites[name].expect("no QUIC response; check that the member is running")
        link.cut.clear()
        sites.await_notice(FIRST)
        assert "kvs" not in sites["b1"].call("kv/range", key=b64("late"))
        backup, restored = new_directory() / "backup", f"--data-dir={new_directory()}/data"
        run(f"{server}ctl", "snapshot", "save", f"--data-dir={sites['a1'].data_dir}", backup)
        run(f"{server}ctl", "snapshot", "restore", backup, restored)
        with Cluster(server, 1, [restored, "--force-new-cluster"]) as old:
            equal(old.call("kv/range", key=b64("late"))["count"], "1")


def a_site_that_was_down_stops_after_its_start(server, link):
    with Sites(server, link) as sites:
        for name in FIRST:
            sites[name].stop()
        sites.force()
        for name in FIRST:
            sites[name].start()
        sites.await_notice([*FIRST, "b2", "b3"])


def a_live_learner_is_not_forced_without_the_id(server, link):
    with Sites(server, link) as sites:
        term = sites["a1"].call("maintenance/status")["raftTerm"]
        sites["b1"].stop(signal.SIGTERM)
        sites["b1"].start("--force-new-cluster")
        equal(sites["b1"].child.wait(STOP_SECONDS_MAX), 1)
        sites["b1"].expect("a majority of cluster")
        for name in [*FIRST, "b2", "b3"]:
            sites[name].call("kv/put", key=b64(name))
            equal(sites[name].call("maintenance/status")["raftTerm"], term)


def a_small_third_voter_supplies_missed_writes(server, _link):
    with Cluster(server) as cluster:
        lost, survivor, small = cluster.members
        survivor.stop()
        lost.wait_ready()
        lost.call("kv/put", key=b64("missed"))
        lost.stop()
        survivor.start("--leader-priority=1")
        survivor.until("leadership", survivor.is_leader)
        equal(survivor.call("kv/range", key=b64("missed"))["count"], "1")
        print(f"the third voter has needed {small.peak_memory() >> 20} MiB")


if __name__ == "__main__":
    options = argument_parser(__doc__).parse_args()
    enter_namespaces()
    cases = [
        a_switchover_loses_nothing_also_when_killed_at_each_step,
        opposite_switchovers_leave_three_voters,
        a_learner_that_is_down_lags_and_prevents_a_switchover,
        a_site_that_was_cut_off_stops_and_keeps_its_writes,
        a_site_that_was_down_stops_after_its_start,
        a_live_learner_is_not_forced_without_the_id,
        a_small_third_voter_supplies_missed_writes,
    ]
    run_cases("standby", cases, options.server, Link())

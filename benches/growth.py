#!/usr/bin/env python3
"""Checks that the cost of each operation follows its job, and not the store's size or age.

It runs each operation, from a get to a purge, on one store, and then on three with ten times the
keys, the history, or the size of one revision. It fails if the bytes read or sent, the memory or
the CPU time grow faster than the job, or if a restart reads more than its log, 1.3 times the live
data and 48 MiB. Overwrites on a disk that is too small for history may read as much as they write.
Four cases check that lookups of old values and resumed watches share their work, and that deleted
values leave the memory. `--percent 10` makes a short run.
It needs Linux with user namespaces.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "server/tests"))
from launcher import (  # noqa: E402
    Member,
    b64,
    enter_namespaces,
    free_url,
    new_directory,
    open_stream,
    run,
)

MIB = 1 << 20
TIMEOUT = 1800
# The number of keys, of changes in history, and of keys that one revision deletes.
SIZES = {"keys": 50_000, "history": 200_000, "revision": 16_000}
PAGE_KEYS = 200
# Prefixes that nothing writes to during history. They lie between the busy keys.
QUIET = [f"hot/{number}q" for number in range(100, 600, 10)]
QUIET_KEYS = 10
SMALL_DISK_MIB, OVERWRITES_MIB = 384, 100
# The store of the four cases has more values than the cache of their locations covers.
LARGE_KEYS, OVERWRITES, MANY_WATCHES = 200_000, 50_000, 20_000


class Cost(NamedTuple):
    """In MiB, and in seconds for `cpu`. `memory` is the growth of the resident memory."""

    read: float
    sent: float
    memory: float
    cpu: float


# A cost may exceed its expected value by this factor plus this amount.
FACTORS = Cost(read=1.5, sent=1.5, memory=1.1, cpu=2)
NOISE = Cost(read=8, sent=1, memory=24, cpu=0.5)
# A restart may read this multiple of the live data, besides the latest history, which it verifies.
RESTART_RATIO, LATEST_HISTORY_MIB = 1.3, 48
# A resumed watch may read one page of each slice's index, to learn that it can skip the slice.
INDEX_PAGE_MIB = 2 / 1024


def prefix(name: str) -> dict[str, str]:
    return {"key": b64(f"/{name}/"), "range_end": b64(f"/{name}0")}


def field(pid: int, file: str, name: str) -> int:
    text = "\n" + Path(f"/proc/{pid}/{file}").read_text()
    return int(text.partition(f"\n{name}:")[2].split()[0])


def ticks(task: Path) -> int:
    """The CPU time of a process or thread, given its directory in /proc."""
    return sum(map(int, (task / "stat").read_text().rpartition(")")[2].split()[11:13]))


class Store:
    """One member."""

    def __init__(self, options: argparse.Namespace, *flags: str) -> None:
        self.options = options
        self.member = Member(options.server, "a", None, "--history-bytes=32GiB", *flags)
        self.member.wait_ready()
        self.backup = new_directory() / "backup"

    def fill(self, sizes: dict[str, int]) -> None:
        """Since the revision `old`, /live/ has had one put, and /batch/ was deleted.

        One key of /busy/ has changed in every slice.
        """
        self.put("live", 10 * PAGE_KEYS, 10 * PAGE_KEYS)
        self.key = self.member.call("kv/range", limit=1, **prefix("live"))["kvs"][0]["key"]
        self.put(QUIET[0], QUIET_KEYS, QUIET_KEYS)
        for number in range(QUIET_KEYS):
            self.member.call("kv/put", key=b64(f"/busy/{number}"), value=b64("old"))
        self.put("batch", sizes["revision"], sizes["revision"])
        self.put("hot", sizes["keys"], sizes["keys"])
        self.old = self.revision()
        self.old_index = int(self.member.send("GET", "/v2/keys/none").headers["X-Etcd-Index"])
        self.member.call("kv/put", key=self.key)
        self.member.call("kv/deleterange", **prefix("batch"))
        with ThreadPoolExecutor() as pool:
            load = pool.submit(self.put, "hot", sizes["keys"], sizes["history"], "--random")
            while not load.done():
                self.member.call("kv/put", key=b64("/busy/0"), value=b64("new"))
                time.sleep(0.01)
            load.result()

    def put(self, name: str, keys: int, requests: int, *flags: str) -> None:
        self.ctl(
            *("bench", "put", "--api=v3", "--keep", f"--prefix=/{name}", f"--keys={keys}"),
            *(f"--requests={requests}", f"--value-size={self.options.value_size}", *flags),
        )

    def ctl(self, *words: str | Path) -> int:
        command = [self.options.quoratectl, f"--endpoints={self.member.url}", "--total-timeout=60s"]
        run(*command, *words)
        return 0

    def revision(self) -> int:
        return int(self.member.call("kv/range", key=b64("/"))["header"]["revision"])

    def metric(self, name: str) -> float:
        """The sum of the series with `name` in theirs. Earlier releases may have none."""
        lines = self.member.send("GET", "/metrics").text.splitlines()
        series = (line.rpartition(" ") for line in lines if not line.startswith("#"))
        return sum(float(value) for label, _, value in series if name in label)

    def totals(self) -> Cost:
        """What the member has used since its start. The scrubber reads at its own pace."""
        pid = self.member.child.pid
        read = field(pid, "io", "rchar") - self.metric("quorate_scrub_bytes")
        cpu = ticks(Path(f"/proc/{pid}")) / os.sysconf("SC_CLK_TCK")
        return Cost(read / MIB, 0, field(pid, "status", "VmHWM") / 1024, cpu)

    def settle(self) -> Cost:
        """Waits for the background work to end, and resets the peak of the memory."""
        for _ in range(TIMEOUT):
            before = self.totals()
            time.sleep(0.5)
            if self.totals().cpu - before.cpu < 0.1:
                break
        Path(f"/proc/{self.member.child.pid}/clear_refs").write_text("5")
        return self.totals()

    def measure(self, operation: Callable[["Store"], int | Cost]) -> Cost:
        """`operation` returns the bytes that the member has sent, or its own measurement."""
        before = self.settle()
        sent = operation(self)
        if isinstance(sent, Cost):
            return sent
        used = Cost(*(b - a for a, b in zip(before, self.totals(), strict=True)))
        return used._replace(sent=sent / MIB)

    def range(self, count: int, **fields: Any) -> int:
        reply = self.member.send("POST", "/v3/kv/range", fields | {"limit": count}).ok()
        assert sum("value" in kv for kv in reply.json().get("kvs", [])) >= count - 1
        return len(reply.text)

    def watch(self) -> int:
        """Resumes from `old`, until the watch gets a new event."""
        last = int(self.member.call("kv/put", key=self.key)["header"]["revision"])
        body = {"create_request": prefix("live") | {"start_revision": self.old + 1}}
        sent = 0
        with open_stream("POST", f"{self.member.url}/v3/watch", body, timeout=TIMEOUT) as stream:
            for line in stream:
                sent += len(line)
                events = json.loads(line)["result"].get("events", [])
                if any(int(event["kv"]["mod_revision"]) == last for event in events):
                    return sent
        raise AssertionError("the watch has ended")

    def quiet_watches(self, is_v2: bool) -> int:
        """Resumes a watch of each quiet prefix from `old`, until all have got a new event."""
        with ExitStack() as stack:
            streams = []
            for name in QUIET:
                query = f"wait=true&recursive=true&waitIndex={self.old_index + 1}"
                body = {"create_request": prefix(name) | {"start_revision": self.old + 1}}
                url = self.member.url + (f"/v2/keys/{name}?{query}" if is_v2 else "/v3/watch")
                method, content = ("GET", None) if is_v2 else ("POST", body)
                stream = open_stream(method, url, content, timeout=TIMEOUT)
                streams.append(stack.enter_context(stream))
            for name in QUIET:
                self.member.call("kv/put", key=b64(f"/{name}/new"))
            mark = b'"action"' if is_v2 else b'"events"'
            events = [next((it for it in stream if mark in it), b"") for stream in streams]
        assert all(events), "a watch has ended"
        return sum(map(len, events))

    def history(self) -> int:
        position, sent = str(self.old + 1), 0
        while position:
            query = urlencode(prefix("live") | {"from": position})
            reply = self.member.send("GET", f"/admin/history?{query}").ok()
            position, sent = reply.json()["next"], sent + len(reply.text)
        return sent

    def compact(self) -> int:
        self.member.call("kv/compaction", revision=self.revision(), physical=True)
        return 0

    def save(self) -> int:
        self.ctl("snapshot", "save", self.backup)
        return self.backup.stat().st_size

    def restore(self) -> Cost:
        """The cost of quoratectl."""
        target = f"--data-dir={new_directory() / 'restored'}"
        command = [self.options.quoratectl, "snapshot", "restore", str(self.backup), target]
        child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        read = field(child.pid, "io", "rchar")
        _, status, used = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
        assert child.returncode == 0, "the restore has failed"
        return Cost(read / MIB, 0, used.ru_maxrss / 1024, used.ru_utime + used.ru_stime)

    def restart(self) -> Cost:
        """Leaves out one reading of the log, whose size is limited but varies."""
        self.member.stop(signal.SIGTERM)
        log = sum(it.stat().st_size for it in (self.member.data_dir / "wal").iterdir())
        self.member.start()
        self.member.until("a read", lambda: self.revision(), TIMEOUT)
        cost = self.settle()
        return cost._replace(read=cost.read - log / MIB)

    def repair(self) -> Cost:
        """Deletes the file of one live value, and waits until the member has replaced it."""
        self.put("repaired", 1, 1)
        # The stop writes a checkpoint, which puts that live value into a new file.
        self.restart()

        def delete(_: Store) -> int:
            max(self.member.data_dir.glob("tables.*/values/*")).unlink()
            self.member.until("the repair", lambda: self.metric("value_file_repairs"), TIMEOUT)
            return 0

        return self.measure(delete)

    def join(self) -> int:
        """Adds a learner, which gets a snapshot as a member does after a long absence.

        Its directory stands for the bytes sent.
        """
        peers = {"a": self.member.peer, "b": free_url()}
        added = self.member.call("cluster/member/add", peerURLs=[peers["b"]], isLearner=True)
        with Member(self.options.server, "b", peers, "--initial-cluster-state=existing") as new:
            local = {"key": self.key, "serializable": True}
            new.until("the snapshot", lambda: new.call("kv/range", **local).get("kvs"), TIMEOUT)
        received = sum(it.stat().st_blocks * 512 for it in new.data_dir.rglob("*"))
        run("rm", "-r", new.data_dir)
        self.member.call("cluster/member/remove", ID=added["member"]["ID"])
        return received


# Each operation, with the sizes that its job grows with. The deleting revision shares a history
# slice with the put in /live/, so a read of that slice pays for the deleted keys.
OPERATIONS: dict[str, tuple[Callable[[Store], int | Cost], set[str]]] = {
    "get": (lambda it: it.range(1, key=it.key), set()),
    "list": (lambda it: it.range(PAGE_KEYS, **prefix("hot")), set()),
    "old get": (lambda it: it.range(1, key=it.key, revision=it.old), {"revision"}),
    "old list": (lambda it: it.range(PAGE_KEYS, revision=it.old, **prefix("live")), {"revision"}),
    "deleted list": (
        lambda it: it.range(PAGE_KEYS, revision=it.old, **prefix("batch")),
        {"revision"},
    ),
    "resumed watch": (Store.watch, {"revision"}),
    "quiet list": (lambda it: it.range(QUIET_KEYS, revision=it.old, **prefix(QUIET[0])), set()),
    "busy list": (lambda it: it.range(QUIET_KEYS, revision=it.old, **prefix("busy")), set()),
    "quiet watches": (lambda it: it.quiet_watches(is_v2=False), set()),
    "v2 watches": (lambda it: it.quiet_watches(is_v2=True), set()),
    "history": (Store.history, {"revision"}),
    "undo": (lambda it: it.ctl("undo", "/batch/", f"--to={it.old}", "--yes"), {"revision"}),
    "backup": (Store.save, {"keys", "revision"}),
    "restore": (Store.restore, {"keys", "revision"}),
    "restart": (Store.restart, {"keys", "revision"}),
    "missing get": (lambda it: it.range(1, key=b64("/hot/200x"), revision=it.old), set()),
    "compaction": (Store.compact, set()),
    "return": (Store.join, set(SIZES)),
    "early purge": (lambda it: it.ctl("purge", str(it.old), "--yes"), {"keys", "revision"}),
    "repair": (Store.repair, {"keys", "revision"}),
    "purge": (lambda it: it.ctl("purge", "now", "--yes"), set(SIZES)),
}


def measure_all(options: argparse.Namespace, larger: str, base: dict[str, Cost]) -> bool:
    """Runs the operations with ten times the size `larger`, or else fills `base`."""
    sizes = {
        name: size * (10 if name == larger else 1) * options.percent // 100
        for name, size in SIZES.items()
    }
    print(f"\n{sizes}\n{'':14}  read MiB  sent MiB  memory MiB  CPU s", flush=True)
    store, passed = Store(options), True
    with store.member:
        store.fill(sizes)
        for name, (operation, grows_with) in OPERATIONS.items():
            try:
                cost = store.measure(operation)
            except OSError as error:
                print(f"{name:14}  FAILED: {error}")
                passed = False
                continue
            scale = 10 if larger in grows_with else 1
            columns = zip(base.setdefault(name, cost), FACTORS, NOISE, strict=True)
            limits = Cost(*(max(first, 0) * scale * times + more for first, times, more in columns))
            if name == "restart":
                most = RESTART_RATIO * store.metric("quorate_live_bytes") / MIB + LATEST_HISTORY_MIB
                limits = limits._replace(read=min(limits.read, most))
            elif name in ("quiet watches", "v2 watches"):
                slices = len(list(store.member.data_dir.glob("history/slice.*.0")))
                limits = limits._replace(read=limits.read + len(QUIET) * slices * INDEX_PAGE_MIB)
            excess = [it for it, a, b in zip(Cost._fields, cost, limits, strict=True) if a > b]
            verdict = f"TOO MUCH: {', '.join(excess)}" if excess else ""
            print("{:14}{:10.1f}{:10.1f}{:12.1f}{:7.2f} ".format(name, *cost), verdict, flush=True)
            passed &= not excess
    run("rm", "-r", store.member.data_dir)
    return passed


def measure_small_disk(options: argparse.Namespace) -> bool:
    """Overwrites keys while the member has to evict history for them."""
    volume = new_directory()
    run("mount", "-t", "tmpfs", f"-osize={SMALL_DISK_MIB}m", "tmpfs", volume)
    store = Store(options, f"--data-dir={volume}/data")
    puts = OVERWRITES_MIB * MIB // options.value_size

    def overwrite(store: Store, count: int = puts) -> int:
        store.put("hot", 10 * PAGE_KEYS, count, "--random")
        return 0

    with store.member:
        while not store.metric("history_evicted_bytes"):
            overwrite(store, puts // 5)
        cost = store.measure(overwrite)
    run("umount", volume)
    verdict = "TOO MUCH: read" if cost.read > OVERWRITES_MIB else ""
    print("\n{:14}{:10.1f}{:10.1f}{:12.1f}{:7.2f} ".format("small disk", *cost), verdict)
    return not verdict


def thread_total(store: Store, names: tuple[str, ...], read: Callable[[Path], float]) -> float:
    tasks = Path(f"/proc/{store.member.child.pid}/task").iterdir()
    return sum(read(it) for it in tasks if (it / "comm").read_text().strip() in names)


def reads_per_overwrite(store: Store) -> float:
    """The checkpoints' system calls that read."""

    def reads(task: Path) -> float:
        return int((task / "io").read_text().partition("syscr:")[2].split()[0])

    store.settle()
    before = thread_total(store, ("quorate-checkpo",), reads)
    store.put("large", LARGE_KEYS, OVERWRITES, "--random")
    store.settle()
    return (thread_total(store, ("quorate-checkpo",), reads) - before) / OVERWRITES


def resumed_to_new_watches(store: Store) -> float:
    """The driver's CPU time for quiet watches from the first revision, over that for new ones."""

    def cost(revision: int) -> float:
        driver = ("quorate", "quorate-peers")
        filters = (prefix(f"large/{it}") for it in range(MANY_WATCHES))
        requests = [{"create_request": it | {"start_revision": revision}} for it in filters]
        body = "\n".join(map(json.dumps, [*requests, {"progress_request": {}}]))
        store.settle()
        before, url = thread_total(store, driver, ticks), f"{store.member.url}/v3/watch"
        with open_stream("POST", url, body, timeout=TIMEOUT) as stream:
            progress = next(it for it in stream if b'"created"' not in it)
            assert json.loads(progress)["result"]["watch_id"] == "-1", progress
            return thread_total(store, driver, ticks) - before

    return cost(1) / cost(0)


def least_memory(store: Store) -> float:
    """The least heap of the next 20 s, as a share of the deleted values."""
    samples = []
    for _ in range(20):
        time.sleep(1)
        samples.append(field(store.member.child.pid, "status", "RssAnon") * 1024)
    return float(min(samples) / (LARGE_KEYS * store.options.value_size))


def memory_after_delete(store: Store) -> float:
    store.old = store.revision()
    store.member.call("kv/deleterange", **prefix("large"))
    return least_memory(store)


def memory_after_watch(store: Store) -> float:
    """A watch without `prev_kv` resumes across that delete, and must not read its values."""
    store.restart()
    body, before = prefix("large") | {"start_revision": store.old + 1}, store.settle()
    url = f"{store.member.url}/v3/watch"
    with open_stream("POST", url, {"create_request": body}, timeout=TIMEOUT) as stream:
        assert any(b'"DELETE"' in line for line in stream), "the watch has ended"
    read = (store.totals().read - before.read) * MIB / (LARGE_KEYS * store.options.value_size)
    return float(max(read, least_memory(store)))


def measure_large_store(options: argparse.Namespace) -> bool:
    """Runs the four cases, each with the most that it may return."""
    cases = {
        reads_per_overwrite: 0.6,
        resumed_to_new_watches: 10,
        memory_after_delete: 0.5,
        memory_after_watch: 0.5,
    }
    store, passed = Store(argparse.Namespace(**vars(options) | {"value_size": 4096})), True
    with store.member:
        store.put("large", LARGE_KEYS, LARGE_KEYS)
        print()
        for case, most in cases.items():
            result = case(store)
            verdict = "TOO MUCH" if result > most else ""
            print(f"{case.__name__:24}{result:8.2f} of {most} ", verdict, flush=True)
            passed &= not verdict
    return passed


def main() -> int:
    enter_namespaces()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", default="target/release/quorate", help="the server's binary")
    parser.add_argument("--quoratectl", default="target/release/quoratectl")
    parser.add_argument("--value-size", type=int, default=1024)
    parser.add_argument("--percent", type=int, default=100, help="scales all sizes")
    parser.add_argument("--only", choices=[*SIZES, "disk", "large"], help="the only part to run")
    options = parser.parse_args()
    base: dict[str, Cost] = {}
    sizes = [size for size in SIZES if options.only in (None, size)]
    results = [measure_all(options, larger, base) for larger in ["", *sizes] if sizes]
    if options.only in (None, "disk"):
        results.append(measure_small_disk(options))
    if options.only in (None, "large"):
        results.append(measure_large_store(options))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())

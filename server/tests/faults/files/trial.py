"""One run of a program on a modeled disk, with at most one fault."""

import atexit
import errno
import os
import re
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from disk import Disk, Image
from intercept import Operation, intercept

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Process, request

READS = {"open", "stat", "read", "lock"}


class Point(NamedTuple):
    """The nth operation of its kind, with the generated parts of the names removed."""

    thread: str
    kind: str
    path: str
    nth: int

    def __str__(self) -> str:
        return f"{self.kind} {self.path} #{self.nth} in {self.thread}"


@dataclass(frozen=True)
class Promise:
    """What clients were told, and therefore what the next start must serve."""

    # The values that each key may have. None stands for its absence.
    values: dict[str, frozenset[str | None]] = field(default_factory=dict)
    index: int = 0
    # Further reports of success, which the scenario names and checks.
    facts: frozenset[str] = frozenset()

    def has(self, key: str) -> bool:
        return None not in self.values.get(key, [None])


class Trial:
    """Counts the operations below `root`, and injects `fault`, "kill" or an errno's name."""

    def __init__(
        self, root: Path, promise: Promise, point: Point | None = None, fault: str = ""
    ) -> None:
        self.root, self.promise, self.point, self.fault = str(root), promise, point, fault
        self.disk = Disk(root)
        self.is_armed, self.has_fired = True, False
        self.later_changes = 0
        self.points: list[Point] = []
        self.counts: Counter[tuple[str, str, str]] = Counter()
        # Each thread's last operation, and the kinds of its calls since it turned to that file.
        self.series: dict[int, tuple[Operation, Counter[str]]] = {}
        self.threads: dict[int, str] = {}
        self.active_at = time.monotonic()
        # If set, collects each state that a power loss may leave, with its last point and promise.
        self.images: dict[Image, tuple[str, Promise]] | None = None

    def add_fact(self, fact: str) -> None:
        self.promise = replace(self.promise, facts=self.promise.facts | {fact})

    def collect_images(self, moment: str) -> None:
        if self.images is not None:
            self.images |= dict.fromkeys(self.disk.possible_images(), (moment, self.promise))

    def handle(self, operation: Operation) -> int | None:
        point = self._count(operation) if self.is_armed else None
        if point and operation.kind not in READS:
            self.collect_images(f"before {point}")
        # Two threads of an idle member each check twice a second that their files are in place.
        if operation.kind not in READS:
            self.active_at = time.monotonic()
        self.later_changes += self.has_fired and operation.kind not in READS | {"sync"}
        if point and point == self.point:
            self.has_fired = True
            if self.fault == "kill":
                os.kill(operation.thread, signal.SIGKILL)
            return getattr(errno, self.fault, errno.EIO)
        if operation.kind != "sync":
            return None
        # The model takes the place of the real sync. A file without a name needs none.
        if not operation.path.endswith(" (deleted)"):
            self.disk.sync(operation.path)
        return 0

    def _count(self, operation: Operation) -> Point | None:
        # Repeated calls on one file are one point, or two if they leave it partly written.
        last, calls = self.series.get(operation.thread, (operation, Counter()))
        if last.path != operation.path or last.kind == "sync":
            calls.clear()
        calls[operation.kind] += 1
        self.series[operation.thread] = (operation, calls)
        if calls[operation.kind] > (1 if operation.kind in READS else 2):
            return None
        if operation.thread not in self.threads:
            try:
                name = Path(f"/proc/{operation.thread}/comm").read_text().strip()
            except OSError:
                return None  # The process has ended.
            self.threads[operation.thread] = name
        path = operation.path[len(self.root) + 1 :] or "."
        path = re.sub(r"(?<=\.tmp)\w+$|(?<=/)\d+$|(?<=/v)\d+$|\d{10}[\d.]*\d", "*", path)
        key = (self.threads[operation.thread], operation.kind, path)
        self.counts[key] += 1
        self.points.append(Point(*key, self.counts[key]))
        return self.points[-1]


class Program(Process):
    """A process whose file operations go to `trial`, if there is one."""

    def __init__(self, command: list[str], port: int = 0, trial: Trial | None = None) -> None:
        self.port, self.trial = port, trial
        self.headers: dict[str, str] = {}
        self.finish: Callable[[], None] = lambda: None
        super().__init__(*command)

    def start(self) -> None:
        if self.trial:
            self.finish = intercept(super().start, self.trial.root, self.trial.handle)
        else:
            super().start()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        status = self.child.poll()
        self.stop()
        self.finish()
        output = self.output()
        atexit.unregister(self.stop)
        shutil.rmtree(self.log.parent)
        if error:
            error.add_note("\n".join(line[:400] for line in output.splitlines()[-6:]))
        assert "panicked" not in output, output[-3000:]
        if status and self.trial and self.trial.has_fired and self.trial.fault != "kill":
            self.check_refusal(status, output, self.trial.root)

    @staticmethod
    def check_refusal(status: int, output: str, root: str) -> None:
        """A program that gives up must say which file or directory is at fault."""
        last = "\n".join(output.splitlines()[-3:])
        assert status > 0 and (root in last or "WAL" in last), f"unclear exit {status}: {last}"

    def await_output(self, pattern: str) -> None:
        self.until(f"the output {pattern!r}", lambda: re.search(pattern, self.output()))

    def request(self, method: str, target: str, body: str = "") -> tuple[Any, Any]:
        """Returns the JSON and the headers. Waits while the member is unavailable or full."""

        def attempt() -> tuple[Any, Any]:
            kind = "json" if body.startswith("{") else "x-www-form-urlencoded"
            url = f"http://127.0.0.1:{self.port}{target}"
            headers = self.headers | {"Content-Type": f"application/{kind}"}
            response = request(method, url, body, headers=headers)
            if response.status in (500, 503, 507):
                raise ConnectionError(response.text)
            # An attempt that was answered with an error may have deleted the key.
            is_gone = method == "DELETE" and response.status == 404
            assert response.status < 300 or is_gone, (method, target, response.status, response.text)
            return response.json(), response.headers

        result: tuple[Any, Any] = self.until(f"{method} {target}", attempt)
        return result

    def put(self, key: str, value: str | None) -> None:
        """None deletes the key."""
        trial = self.trial

        def promise(*values: str | None, index: int = 0) -> None:
            if trial:
                old = trial.promise
                allowed = old.values | {key: frozenset(values)}
                trial.promise = replace(old, values=allowed, index=max(old.index, index))

        promise(value, *(trial.promise.values.get(key, [None]) if trial else []))
        method, body = ("DELETE", "") if value is None else ("PUT", f"value={value}")
        _, headers = self.request(method, f"/v2/keys/{key}", body)
        promise(value, index=int(headers["X-Etcd-Index"]))

    def check(self, promise: Promise) -> None:
        listing, headers = self.request("GET", "/v2/keys/")
        nodes = listing["node"].get("nodes", [])
        found = {it["key"][1:]: it["value"] for it in nodes if not it.get("dir")}
        for key in found.keys() | promise.values.keys():
            value, allowed = found.get(key), promise.values.get(key, frozenset([None]))
            assert value in allowed, f"{key} is {value!r:.40}, not one of {allowed!r:.200}"
        index = int(headers["X-Etcd-Index"])
        assert index >= promise.index, f"the index went back from {promise.index} to {index}"

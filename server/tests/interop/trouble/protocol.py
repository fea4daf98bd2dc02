"""The line protocol of the client programs, and what their lines add up to.

A program is run as `PROGRAM PASSWORD ENDPOINTS...`. It logs in as root unless the password is
empty, and starts one instance of its library for each comma-separated list of endpoints. It adds no
retry to the library's own, and reopens no stream. It runs until it is killed.

| Duty | An instance | Prints its number, and then |
|---|---|---|
| calls | starts a put every 250 ms, with a deadline of 7 s | `call N`; `ok N` or `failed N ERROR` |
| watch | watches the key `watched` | `event VALUE`; at the end, `dead ERROR` |
| lease | keeps a lease of 15 s alive | `renewed`; at the end, `lost ERROR` |
"""

import re
import time
from collections import Counter, defaultdict
from dataclasses import dataclass

from launcher import Process

LINE = re.compile(r"^(\d+) (call|ok|failed|event|dead|renewed|lost)\b ?(\S*) ?(.*)\n", re.MULTILINE)
# For each duty, the lines that report a success and a failure.
DUTIES = {"calls": ("ok", "failed"), "watch": ("event", "dead"), "lease": ("renewed", "lost")}
# An instance that fails this many calls before its first success is not waited for.
FAILURES_MAX = 20


@dataclass(frozen=True)
class Cell:
    """What one trouble did to all instances of one library."""

    worked: bool
    seconds: float
    calls: int
    failed: int
    dead: int
    lost: int
    errors: list[str]

    def __str__(self):
        if not self.worked:
            return "no service"
        counts = [(self.failed, "c"), (self.dead, "w"), (self.lost, "l")]
        return " ".join(f"{count}{unit}" for count, unit in counts if count) or "0"


class Client(Process):
    """A client program. It goes through the phases start, trouble, recovery and end."""

    def __init__(self, command, endpoints, duties):
        super().__init__(*command, *endpoints)
        self.instances, self.duties = {str(n) for n in range(len(endpoints))}, duties
        self.phase, self.entered, self.offset, self.worked = "start", {}, 0, False
        # The instances that have printed each kind of line: at any time, and after the trouble.
        self.seen, self.recovered = defaultdict(set), defaultdict(set)
        # The calls that started during the trouble and the recovery, and their results.
        self.calls, self.failures, self.errors = {}, Counter(), Counter()

    def read(self):
        assert self.is_running(), self.tail()
        output = self.output()
        for line in LINE.finditer(output, self.offset):
            self.offset = line.end()
            instance, kind, argument, rest = line.groups()
            self.seen[kind].add(instance)
            if kind == "call" and self.phase in ("trouble", "recovery"):
                self.calls[instance, argument] = None
            if kind in ("ok", "failed") and (instance, argument) in self.calls:
                self.calls[instance, argument] = kind
            if kind == "failed":
                self.failures[instance] += 1
                self.errors[f"failed: {rest:.200}"] += 1
            if kind in ("dead", "lost"):
                self.errors[f"{kind}: {argument} {rest:.200}"] += 1
            if (kind, argument) == ("event", "after") or (
                kind == "renewed" and self.phase in ("recovery", "end")
            ):
                self.recovered[kind].add(instance)

    def enter(self, phase):
        self.read()
        if phase == "trouble":
            self.worked = all(self.seen[DUTIES[duty][0]] == self.instances for duty in self.duties)
        self.phase, self.entered[phase] = phase, time.monotonic()

    def streams(self):
        return [DUTIES[duty] for duty in self.duties if duty != "calls"]

    def has_started(self):
        self.read()
        failing = {instance for instance, count in self.failures.items() if count >= FAILURES_MAX}
        calls = "calls" not in self.duties or self.seen["ok"] | failing == self.instances
        return calls and self.has_heard_from_streams(self.seen)

    def has_settled(self):
        self.read()
        return all(self.calls.values()) and self.has_heard_from_streams(self.recovered)

    def has_heard_from_streams(self, alive):
        return all(alive[ok] | self.seen[end] == self.instances for ok, end in self.streams())

    def cell(self):
        """A call without a result has failed, and a silent stream has ended."""
        ended = {
            end: len(self.instances - (self.recovered[ok] - self.seen[end]))
            for ok, end in self.streams()
        }
        assert self.calls or "calls" not in self.duties, self.tail()
        return Cell(
            worked=self.worked,
            seconds=self.entered["end"] - self.entered["trouble"],
            calls=len(self.calls),
            failed=sum(result != "ok" for result in self.calls.values()),
            dead=ended.get("dead", 0),
            lost=ended.get("lost", 0),
            errors=[f"{count} {text}" for text, count in self.errors.most_common(4)],
        )

#!/usr/bin/env python3
"""Counts a server's instructions per request and thread, with callgrind.

The client writes HTTP/2 frames itself, so that requests arrive in batches of a fixed size. With an
ordinary client the batch size, and with it the count, would depend on the speed of the machine.

The member holds 100,000 keys with Kubernetes' names and 1,024 leases. Each workload sends 8,192
requests in batches of 64. Checkpoints are rare at that length, so their column is rough.

    put-256, put-4096    overwrites a value of that many bytes
    range                reads one key, linearizably
    txn                  compares a key's revision and overwrites its 2 KiB, as Kubernetes does
    keepalive            renews a lease; a batch shares one stream
    v2-put, v2-get       the same as put-256 and range, with one HTTP/1.1 connection for each
                         request of a batch

Work that runs on timers grows with the elapsed time instead of the requests. It is taken out of the
threads' counts, and has the column "Timers". The client and the server share one CPU with real-time
priority, which fixes the order of their threads.

`--check` fails if a count of the driver or the serving threads is 3% above that in
instructions.txt, and `--record` writes that file. The counts depend on the compiler's version, and
on the processor's vector instructions.

`--profiles DIR` keeps each thread's profile for `callgrind_annotate`. The server must be built with
rustix's feature `use-libc-auxv`, as this workspace is; others crash under valgrind at start.
"""

import argparse
import http.client
import os
import re
import signal
import socket
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "server/tests"))
from launcher import Member, b64, new_directory  # noqa: E402

BATCH = 64
LEASES = 1024
TOLERANCE = 1.03
TIMEOUT_SECONDS = 120
DATA, HEADERS, RESET, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
COLUMNS = ["Driver", "Serving", "WAL", "Checkpoint", "Other", "Timers"]
CHECKED_COLUMNS = ["Driver", "Serving"]
BASELINE = Path(__file__).with_suffix(".txt")
# The functions that run on timers. Each is `#[inline(never)]`, and none calls another.
PERIODIC = [
    "quorate::admin::sampler::take_sample",
    "quorate::admin::rehearsal::Rehearsal::obstacles",
    "quorate::admin::top::close_frame",
    "quorate::admission::budget::Budget::measure",
    "quorate::usage::leases::Holders::begin_sweep",
    "quorate::usage::leases::Holders::update",
    "quorate::usage::leases::deadlines",
]
# The kernel cuts thread names to 15 characters.
THREADS = {
    "quorate": "Driver",
    "tokio-rt-worker": "Serving",
    "quorate-log": "WAL",
    "quorate-checkpo": "Checkpoint",
    "quorate-merge": "Checkpoint",
    "fjall:worker": "Checkpoint",
}


def varint(number: int) -> bytes:
    if number < 128:
        return bytes([number])
    return bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, value: int | bytes) -> bytes:
    """Encodes one protobuf field."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


class Client:
    """A gRPC connection for one method."""

    def __init__(self, port: int, method: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        self.stream, self.window = -1, 65535
        self.bodies: dict[int, bytes] = {}
        self.open_streams = 0
        headers = [":path", f"/etcdserverpb.{method}", ":authority", "localhost"]
        headers += ["content-type", "application/grpc", "te", "trailers"]
        texts = [bytes([len(text)]) + text.encode() for text in headers]
        self.headers = b"".join(b"\x40" + texts[at] + texts[at + 1] for at in range(0, 8, 2))
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b"")
        self.socket.sendall(preface + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))

    def call(self, streams: list[list[bytes]]) -> list[bytes]:
        """Sends each list of messages on a new stream, and returns the response bodies."""
        self.bodies, self.open_streams, unsent = {}, len(streams), b""
        for messages in streams:
            body = b"".join(struct.pack(">BI", 0, len(it)) + it for it in messages)
            while self.window < len(body):
                self.socket.sendall(unsent)
                unsent = b""
                self.receive()
            self.window -= len(body)
            self.stream += 2
            unsent += frame(HEADERS, END_HEADERS, self.stream, b"\x83\x86" + self.headers)
            unsent += frame(DATA, END_STREAM, self.stream, body)
            # From now on the four headers are in the server's HPACK table.
            self.headers = b"\xc1\xc0\xbf\xbe"
        self.socket.sendall(unsent)
        while self.open_streams > 0:
            self.receive()
        if len(self.bodies) < len(streams):
            raise RuntimeError("the server refused a request")
        return list(self.bodies.values())

    def receive(self) -> None:
        head, flags, stream = struct.unpack(">IBI", self.reader.read(9))
        kind, payload = head & 255, self.reader.read(head >> 8)
        if kind == DATA:
            self.bodies[stream] = self.bodies.get(stream, b"") + payload
        elif kind == HEADERS and flags & END_STREAM:
            self.open_streams -= 1
        elif kind == SETTINGS and not flags & ACK:
            self.socket.sendall(frame(SETTINGS, ACK, 0, b""))
        elif kind == WINDOW_UPDATE and stream == 0:
            self.window += int.from_bytes(payload, "big")
        elif kind in (RESET, GOAWAY) and any(payload[-4:]):
            raise RuntimeError(f"the server ended a stream or the connection: {payload!r}")


def key(number: int) -> bytes:
    """Keys share long prefixes, as in Kubernetes. Consecutive numbers are far apart."""
    return b"/registry/pods/namespace-%d/pod-%08x" % (number % 100, number * 2654435761 % 2**32)


def put(number: int, size: int) -> bytes:
    return field(1, key(number)) + field(2, (b"%08d" % number) * (size // 8))


def update(number: int) -> bytes:
    """Kubernetes' update: put if the mod revision is as expected (here: above 0), else get."""
    compare = field(1, 1) + field(2, 2) + field(3, key(number)) + field(6, 0)
    get = field(1, field(1, key(number)))
    return field(1, compare) + field(2, field(2, put(number, 2048))) + field(3, get)


def fill(port: int, keys: int) -> None:
    client = Client(port, "KV/Txn")
    for first in range(0, keys, 32):
        puts = (field(2, field(2, put(it, 256))) for it in range(first, min(first + 32, keys)))
        client.call([[b"".join(puts)]])
    client = Client(port, "Lease/LeaseGrant")
    for first in range(1, LEASES, BATCH):
        client.call([[field(1, 3600) + field(2, it)] for it in range(first, first + BATCH)])


# The method, and the message for a key's number.
WORKLOADS: dict[str, tuple[str, Callable[[int], bytes]]] = {
    "put-256": ("KV/Put", lambda number: put(number, 256)),
    "range": ("KV/Range", lambda number: field(1, key(number))),
    "keepalive": ("Lease/LeaseKeepAlive", lambda number: field(1, 1 + number % LEASES)),
    "txn": ("KV/Txn", update),
    "put-4096": ("KV/Put", lambda number: put(number, 4096)),
}


V2_WORKLOADS: dict[str, Callable[[int], bytes]] = {
    "v2-put": lambda number: b"PUT /v2/keys%s HTTP/1.1\r\nHost: a\r\nContent-Length: 262\r\n"
    b"Content-Type: application/x-www-form-urlencoded\r\n\r\nvalue=%0256d" % (key(number), number),
    "v2-get": lambda number: b"GET /v2/keys%s HTTP/1.1\r\nHost: a\r\n\r\n" % key(number),
}


def send_v2(pid: int, port: int, workload: str, numbers: range) -> None:
    """The server is stopped while a batch is sent, so that it finds all of it at once."""
    address = ("127.0.0.1", port)
    sockets = [socket.create_connection(address, TIMEOUT_SECONDS) for _ in range(BATCH)]
    for first in range(0, len(numbers), BATCH):
        batch = list(zip(sockets, numbers[first : first + BATCH], strict=False))
        os.kill(pid, signal.SIGSTOP)
        for connection, number in batch:
            connection.sendall(V2_WORKLOADS[workload](number))
        os.kill(pid, signal.SIGCONT)
        for connection, _ in batch:
            response = http.client.HTTPResponse(connection)
            response.begin()
            if response.read() == b"" or response.status != 200:
                raise RuntimeError(f"the server responded with {response.status}")
    for connection in sockets:
        connection.close()


def send(pid: int, port: int, workload: str, numbers: range) -> None:
    if workload in V2_WORKLOADS:
        return send_v2(pid, port, workload, numbers)
    method, message = WORKLOADS[workload]
    client = Client(port, method)
    for first in range(0, len(numbers), BATCH):
        messages = [message(number) for number in numbers[first : first + BATCH]]
        client.call([messages] if workload == "keepalive" else [[it] for it in messages])


def monitor(pid: int, *command: str) -> str:
    """Sends a command to callgrind, and returns its output."""
    vgdb = ["vgdb", f"--pid={pid}", *command]
    return subprocess.check_output(vgdb, stderr=subprocess.STDOUT, timeout=TIMEOUT_SECONDS).decode()


def periodic_instructions(profile: str) -> int:
    """Sums the instructions of the PERIODIC functions, with those of the functions that they call.

    The lines after `fn=NAME` that start with a position hold that function's own costs, and the
    inclusive costs of its calls.
    """
    total, is_periodic = 0, False
    for line in profile.splitlines():
        if line.startswith("fn="):
            # callgrind appends the depth to a call that it takes for a recursion, as in `name'2`.
            is_periodic = line.removeprefix("fn=").partition("'")[0] in PERIODIC
        elif is_periodic and (cost := re.fullmatch(r"[-+*\d]+ (\d+)", line)):
            total += int(cost[1])
    return total


def missing_periodic_functions(server: str) -> list[str]:
    symbols = subprocess.check_output(["nm", "--demangle", server], text=True)
    return [name for name in PERIODIC if f" {name}\n" not in symbols]


def count(pid: int, profiles: Path, workload: str) -> Counter[str]:
    """Sums the instructions since the last `zero` by column, and saves each thread's profile."""
    monitor(pid, "dump")
    columns = {}
    for thread, task in re.findall(r"Thread (\d+):.*lwpid (\d+)", monitor(pid, "v.info scheduler")):
        with suppress(FileNotFoundError):
            name = Path(f"/proc/{pid}/task/{task}/comm").read_text().strip()
            columns[int(thread)] = THREADS.get(name, "Other")
    counts: Counter[str] = Counter()
    for path in list(profiles.glob("dump.*-*")):
        thread = int(path.name.rpartition("-")[2])
        column = columns.get(thread, "Other")
        profile = path.read_text()
        periodic = periodic_instructions(profile)
        counts[column] += sum(map(int, re.findall(r"^totals: (\d+)", profile, re.M))) - periodic
        counts["Timers"] += periodic
        path.rename(profiles / f"{workload}.{column.lower()}.{thread}")
    return counts


def read_baseline() -> dict[str, dict[str, int]]:
    """Returns the recorded counts, by workload and column."""
    rows = [line.split() for line in BASELINE.read_text().splitlines() if not line.startswith("#")]
    return {row[0]: dict(zip(CHECKED_COLUMNS, map(int, row[1:]), strict=True)) for row in rows}


def write_baseline(results: dict[str, dict[str, int]]) -> None:
    lines = [
        "# Instructions per request, without timers. `instructions.py --record` writes this file.",
        "# Workload" + "".join(f"{column:>12}" for column in CHECKED_COLUMNS),
    ]
    for workload, counts in results.items():
        lines.append(f"{workload:10}" + "".join(f"{counts[it]:>12}" for it in CHECKED_COLUMNS))
    BASELINE.write_text("\n".join(lines) + "\n")


def regressions(workload: str, counts: dict[str, int]) -> list[str]:
    """Compares counts with the workload's baseline."""
    recorded = read_baseline().get(workload)
    if recorded is None:
        return [f"{workload} has no row in {BASELINE.name}"]
    return [
        f"{workload}: {column} has {counts[column]:,}, and {BASELINE.name} {baseline:,}"
        for column, baseline in recorded.items()
        if counts[column] > baseline * TOLERANCE
    ]


def fix_thread_order() -> None:
    """Makes each thread of this process and its children run until it blocks, one at a time.

    Otherwise the kernel decides when the driver interrupts a serving thread, and so into how many
    rounds a batch is split. On a busy machine, that adds a tenth to the driver's count.
    """
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except PermissionError:
        print("warning: SCHED_FIFO needs root; the driver's counts will vary", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("server", help="path of a quorate binary")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--requests", type=int, default=8192, help="per workload")
    workloads = [*V2_WORKLOADS, *WORKLOADS]
    parser.add_argument("--workload", action="append", choices=workloads, help="default: all")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--check", action="store_true", help=f"compare with {BASELINE.name}")
    action.add_argument("--record", action="store_true", help=f"write {BASELINE.name}")
    parser.add_argument("--profiles", type=Path, help="directory in which to keep the profiles")
    options = parser.parse_args()
    if not 0 < options.requests <= options.keys:
        parser.error("--requests must be from 1 to --keys")
    if missing := missing_periodic_functions(options.server):
        print(f"warning: Timers lacks {', '.join(missing)}: no such symbol", file=sys.stderr)
        if options.record:
            sys.exit("the baseline would include timers; update PERIODIC")
    profiles = options.profiles or new_directory()
    profiles.mkdir(parents=True, exist_ok=True)
    command = ["valgrind", "--quiet", "--tool=callgrind", "--separate-threads=yes"]
    command += ["--instr-atstart=no", "--compress-strings=no"]
    command += [f"--callgrind-out-file={profiles}/dump"]
    # Under callgrind, every request would count as slow.
    flags = ["--worker-threads=2", "--log-level=error", "--log-slow-requests=0"]
    # Each heartbeat is a round of the driver, and checkpoints must follow the bytes alone.
    flags += ["--heartbeat-interval=5000", "--election-timeout=50000", "--checkpoint-interval=24h"]
    fix_thread_order()
    with Member(options.server, "default", None, *flags, prefix=command) as member:
        member.until("a read", lambda: member.call("kv/range", key=b64("/")), TIMEOUT_SECONDS)
        pid, port = member.child.pid, int(member.url.rpartition(":")[2])
        fill(port, options.keys)
        print(f"{'':10}" + "".join(f"{column:>12}" for column in COLUMNS))
        numbers, failures = range(options.requests), []
        for workload in options.workload or workloads:
            # An overwrite also pays for the old value, so that gets the same size first.
            send(pid, port, workload, numbers)
            monitor(pid, "instrumentation on")
            monitor(pid, "zero")
            send(pid, port, workload, numbers)
            counts = count(pid, profiles, workload)
            monitor(pid, "instrumentation off")
            each = {column: counts[column] // len(numbers) for column in COLUMNS}
            print(f"{workload:10}" + "".join(f"{it:>12,}" for it in each.values()), flush=True)
            failures += regressions(workload, each) if options.check else []
            if options.record:
                write_baseline(read_baseline() | {workload: each})
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()

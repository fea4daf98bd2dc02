"""Starts processes and clusters on loopback for the tests in this directory.

Every test takes the server binary as its argument. Pass etcd 3.5 instead to check the test itself.
"""

import argparse
import atexit
import base64
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Seconds. Generous, so that a busy machine does not fail a test.
TIMEOUT = 60

_scratch = tempfile.TemporaryDirectory(prefix="quorate-v3-")
# Below the ephemeral range, so that no outgoing connection takes a port before its server starts.
_ports = iter(random.sample(range(10000, 32000), 2000))
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
os.environ["no_proxy"] = "127.0.0.1"


def argument_parser(description):
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("server", help="the quorate binary")
    return parser


def new_directory():
    return Path(tempfile.mkdtemp(dir=_scratch.name))


def free_port():
    for port in _ports:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise RuntimeError("no free port")


def b64(data):
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def equal(actual, expected):
    assert actual == expected, f"got {actual!r:.2000}, expected {expected!r:.2000}"


def eventually(what, probe, timeout=TIMEOUT):
    """Polls until `probe` returns a true value, and returns it. Network errors count as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if last := probe():
                return last
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"timed out waiting for {what}; last result: {last}"
        time.sleep(0.1)


def run(*command, succeeds=True, **options):
    """Runs a command, checks its exit status, and returns the completed process."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert succeeds is None or (done.returncode == 0) == succeeds, done
    return done


def build_go(package):
    """Builds a subdirectory against Debian's golang-etcd-server-dev, and returns the binary."""
    binary = new_directory() / package
    env = os.environ | {"GO111MODULE": "off", "GOFLAGS": "", "GOPATH": "/usr/share/gocode"}
    command = ["go", "build", "-ldflags=-w", "-o", binary]
    subprocess.run(command, cwd=HERE / package, env=env, check=True)
    return binary


def run_cases(label, cases, *arguments):
    """Runs all cases in order, and exits afterwards if any failed."""
    failures = 0
    for case in cases:
        started, verdict = time.monotonic(), "ok"
        try:
            case(*arguments)
        except Exception:
            traceback.print_exc()
            failures, verdict = failures + 1, "FAIL"
        print(
            f"{verdict} {label}: {case.__name__} ({time.monotonic() - started:.1f} s)", flush=True
        )
    if failures:
        sys.exit(f"{label}: {failures} of {len(cases)} cases failed")


class Process:
    """A background process. As a context manager, it prints the end of its log after a failure."""

    def __init__(self, *command):
        self.command = [str(part) for part in command]
        self.log = new_directory() / "log"
        self.start()
        atexit.register(self.stop)

    def start(self, **options):
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                self.command, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0, **options
            )

    def stop(self, how=signal.SIGKILL):
        self.child.send_signal(how)
        return self.child.wait(TIMEOUT)

    def output(self):
        return self.log.read_text(errors="replace")

    def expect(self, text):
        eventually(f"the output {text!r}", lambda: text in self.output())

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        self.stop()
        if failure:
            lines = [line[:300] for line in self.output().splitlines()[-10:]]
            print("--- " + " ".join(self.command[:2]), *lines, sep="\n", file=sys.stderr)


class Member(Process):
    def __init__(self, binary, name, peers, *flags):
        self.name, self.url = name, f"http://127.0.0.1:{free_port()}"
        super().__init__(
            binary,
            f"--name={name}",
            f"--data-dir={new_directory()}",
            f"--listen-client-urls={self.url}",
            f"--advertise-client-urls={self.url}",
            f"--listen-peer-urls={peers[name]}",
            f"--initial-advertise-peer-urls={peers[name]}",
            "--initial-cluster=" + ",".join(f"{peer}={url}" for peer, url in peers.items()),
            *(flag.format(name=name, url=self.url) for flag in flags),
        )

    def call(self, path, /, **request):
        """Calls the JSON gateway."""
        body = json.dumps(request).encode()
        with urllib.request.urlopen(f"{self.url}/v3/{path}", body, TIMEOUT) as response:
            return json.load(response)

    def is_leader(self):
        status = self.call("maintenance/status")
        return status.get("leader") == status["header"]["member_id"]

    def wait_healthy(self):
        """Unlike wait_ready, this needs no login."""

        def is_healthy():
            assert self.child.poll() is None, self.output()[-5000:]
            with urllib.request.urlopen(f"{self.url}/health", timeout=TIMEOUT) as response:
                return json.load(response)["health"] == "true"

        eventually(f"member {self.name}", is_healthy)

    def wait_ready(self):
        def is_ready():
            assert self.child.poll() is None, self.output()
            return self.call("kv/range", key=b64("ready"))

        eventually(f"member {self.name}", is_ready)


class Cluster:
    """Members m0, m1 and so on. In `flags`, {name} and {url} stand for each member's own."""

    def __init__(self, binary, size=3, flags=()):
        self.binary = binary
        self.peers = {f"m{n}": f"http://127.0.0.1:{free_port()}" for n in range(size)}
        self.members = [Member(binary, name, self.peers, *flags) for name in self.peers]
        self.endpoints = ",".join(member.url for member in self.members)
        for member in self.members:
            member.wait_ready()

    def running(self):
        return [member for member in self.members if member.child.poll() is None]

    def call(self, path, /, **request):
        return self.running()[0].call(path, **request)

    def leader(self):
        return eventually("a leader", lambda: next(filter(Member.is_leader, self.running()), None))

    def enable_auth(self, password):
        self.call("auth/user/add", name="root", password=password)
        run("etcdctl", "--endpoints", self.endpoints, "--command-timeout=60s", "auth", "enable")

    def __enter__(self):
        return self

    def __exit__(self, *failure):
        for member in self.members:
            member.__exit__(*failure)
        for member in self.members:
            assert "panicked" not in member.output(), member.output()

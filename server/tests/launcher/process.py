"""Runs programs, in the foreground or the background, and removes what they leave behind."""

import atexit
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

from .wait import TIMEOUT, T, eventually

_scratch = tempfile.TemporaryDirectory(prefix="quorate-test-")
# The default action would skip the handlers that `atexit` runs.
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
# For the clients that tests run.
os.environ["no_proxy"] = "127.0.0.1"


def new_directory() -> Path:
    return Path(tempfile.mkdtemp(dir=_scratch.name))


def run(
    *command: str | Path, succeeds: bool | None = True, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Runs a command, and checks its exit status unless `succeeds` is None."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert succeeds is None or (done.returncode == 0) == succeeds, done
    return done


def build_go(package: Path) -> Path:
    """Builds a directory against Debian's golang-etcd-server-dev, and returns the binary."""
    binary = new_directory() / package.name
    env = os.environ | {"GO111MODULE": "off", "GOFLAGS": "", "GOPATH": "/usr/share/gocode"}
    subprocess.run(["go", "build", "-ldflags=-w", "-o", binary], cwd=package, env=env, check=True)
    return binary


def enter_namespaces() -> None:
    """Restarts the script as root of new user, mount and network namespaces, with loopback up."""
    if not os.environ.pop("QUORATE_IN_NAMESPACES", None):
        os.environ["QUORATE_IN_NAMESPACES"] = "1"
        _scratch.cleanup()
        os.execvp("unshare", ["unshare", "-rmn", sys.executable, *sys.argv])
    run("ip", "link", "set", "lo", "up")


@contextlib.contextmanager
def memory_size(mebibytes: int) -> Iterator[None]:
    """Shows programs a machine of this size, unless it is 0. Call `enter_namespaces` first."""
    with contextlib.ExitStack() as cleanup:
        if mebibytes:
            meminfo = new_directory() / "meminfo"
            meminfo.write_text(f"MemTotal: {mebibytes << 10} kB\n")
            run("mount", "--bind", meminfo, "/proc/meminfo")
            cleanup.callback(run, "umount", "--lazy", "/proc/meminfo")
        yield


class Exited(Exception):
    """A process ended while a test was waiting for it."""


class Process:
    """A background process. As a context manager, it prints the end of its log after a failure."""

    def __init__(self, *command: str | Path, log: Path | None = None) -> None:
        self.command = [str(part) for part in command]
        self.log = log or new_directory() / "log"
        self.start()
        atexit.register(self.stop)

    def start(self, *flags: str, **options: Any) -> None:
        """Starts `command` again. `flags` and Popen's `options` apply to this run only."""
        command = [*self.command, *flags]
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0, **options
            )

    def stop(self, how: signal.Signals = signal.SIGKILL) -> int:
        """Returns the exit status."""
        self.child.send_signal(how)
        return self.child.wait(TIMEOUT)

    def is_running(self) -> bool:
        return self.child.poll() is None

    def peak_memory(self) -> int:
        """The most bytes that have been resident in this run, including the pages of files."""
        status = Path(f"/proc/{self.child.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) << 10

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def tail(self, count: int = 10) -> str:
        lines = [line[:400] for line in self.output().splitlines()[-count:]]
        return "\n".join(["--- " + " ".join(self.command[:2]), *lines])

    def expect(self, text: str, timeout: float = TIMEOUT) -> None:
        eventually(f"the output {text!r}", lambda: text in self.output(), timeout)

    def until(self, what: str, probe: Callable[[], T | None], timeout: float = TIMEOUT) -> T:
        """Like `eventually`, but raises Exited as soon as the process has ended."""

        def probe_running() -> T | None:
            if not self.is_running():
                raise Exited(f"exit status {self.child.returncode} before {what}\n{self.tail()}")
            return probe()

        return eventually(what, probe_running, timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self.stop()
        if failure:
            print(self.tail(), file=sys.stderr)

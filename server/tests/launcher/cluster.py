"""Members and clusters of quorate or etcd, which take the same flags."""

import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

from .client import Response, b64, request
from .ports import free_url
from .process import Process, new_directory, run
from .wait import TIMEOUT, eventually


def member_flags(
    name: str, data_dir: str | Path, url: str, peers: dict[str, str], peer: str | None = None
) -> list[str]:
    """`peers` maps the initial members to their peer URLs. Any other member needs `peer`."""
    peer = peer or peers[name]
    return [
        f"--name={name}",
        f"--data-dir={data_dir}",
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        "--initial-cluster=" + ",".join(map("=".join, peers.items())),
    ]


class Server(Process):
    """A process that serves etcd's APIs at `url`."""

    def __init__(self, url: str, *command: str | Path) -> None:
        self.url = url
        super().__init__(*command)

    def send(self, method: str, target: str, body: Any = None, **options: Any) -> Response:
        return request(method, self.url + target, body, **options)

    def call(self, path: str, /, **fields: Any) -> Any:
        """Calls the v3 JSON gateway. A refusal is an OSError."""
        return self.send("POST", f"/v3/{path}", fields).ok().json()

    def wait_healthy(self) -> None:
        """Unlike `wait_ready`, this needs no login."""
        self.until("health", lambda: self.send("GET", "/health").ok().json()["health"] == "true")

    def wait_ready(self) -> None:
        self.until("a v3 read", lambda: self.call("kv/range", key=b64("ready")))


class Member(Server):
    """A member, by default on its own and on free ports. `prefix` is a command that runs it.

    `flags` override those of `member_flags`. In them, {name} and {url} stand for the member's own.
    """

    def __init__(
        self,
        binary: str | Path,
        name: str = "default",
        peers: dict[str, str] | None = None,
        *flags: str,
        url: str | None = None,
        prefix: Iterable[str] = (),
    ) -> None:
        url, peers = url or free_url(), peers or {name: free_url()}
        self.name, self.peer = name, peers[name]
        own = [flag.replace("{name}", name).replace("{url}", url) for flag in flags]
        placement = member_flags(name, new_directory(), url, peers)
        super().__init__(url, *prefix, binary, *placement, *own)

    @property
    def data_dir(self) -> Path:
        flags = [flag for flag in self.command if flag.startswith("--data-dir=")]
        return Path(flags[-1].removeprefix("--data-dir="))

    def is_leader(self) -> bool:
        status = self.call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])


class Cluster:
    """Members m0, m1 and so on. As a context manager, it fails if one of them has panicked."""

    def __init__(
        self,
        binary: str | Path,
        size: int = 3,
        flags: Iterable[str] = (),
        *,
        peer_scheme: str = "http",
        wait: Callable[[Member], object] = Member.wait_ready,
    ) -> None:
        self.binary = binary
        self.peers = {f"m{n}": free_url(peer_scheme) for n in range(size)}
        self.members = [Member(binary, name, self.peers, *flags) for name in self.peers]
        self.endpoints = ",".join(member.url for member in self.members)
        for member in self.members:
            wait(member)

    def running(self) -> list[Member]:
        return [member for member in self.members if member.is_running()]

    def call(self, path: str, /, **fields: Any) -> Any:
        return self.running()[0].call(path, **fields)

    def leader(self) -> Member:
        return eventually("a leader", lambda: next(filter(Member.is_leader, self.running()), None))

    def enable_auth(self, password: str) -> None:
        self.call("auth/user/add", name="root", password=password)
        run("etcdctl", "--endpoints", self.endpoints, "--command-timeout=60s", "auth", "enable")

    def stop(self, how: signal.Signals = signal.SIGKILL, timeout: float = TIMEOUT) -> list[int]:
        """Signals all members at once, and returns their exit statuses."""
        for member in self.members:
            member.child.send_signal(how)
        return [member.child.wait(timeout) for member in self.members]

    def terminate(self) -> None:
        self.stop(signal.SIGTERM)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for member in self.members:
            member.__exit__(failure)
        for member in self.members:
            assert "panicked" not in member.output(), member.output()

"""Finds free loopback ports."""

import atexit
import random
import socket
import sys

# Below the ephemeral range, so that no outgoing connection takes a port before its server starts.
_PORTS = range(10000, 32000)
_candidates = iter(random.sample(_PORTS, len(_PORTS)))


def free_port() -> int:
    """Returns a port that is free for both TCP and UDP, and never the same one twice."""
    for port in _candidates:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                _reserve(port)
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise RuntimeError("no free port")


def free_url(scheme: str = "http") -> str:
    return f"{scheme}://127.0.0.1:{free_port()}"


def _reserve(port: int) -> None:
    """Keeps other scripts from choosing the port while its server is stopped."""
    if sys.platform == "linux":
        # Like a port, an abstract socket name is unique within a network namespace.
        lock = socket.socket(socket.AF_UNIX)
        atexit.register(lock.close)
        lock.bind(f"\0quorate-launcher-{port}")

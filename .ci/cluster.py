"""Helps start a test cluster: `urls COUNT` picks free URLs, `wait URL...` waits for readiness."""

import json
import random
import socket
import sys
import time
import urllib.request
from typing import Any


def free_urls(count: int) -> set[str]:
    """Returns loopback URLs whose ports are free for both TCP and UDP."""
    urls: set[str] = set()
    while len(urls) < count:
        # Stay below the ephemeral range, where an early client could connect to itself.
        port = random.randrange(15000, 32000)
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        urls.add(f"http://127.0.0.1:{port}")
    return urls


def get(url: str) -> Any:
    with urllib.request.urlopen(url, timeout=10) as response:
        return json.load(response)


def wait(urls: list[str]) -> str:
    """Waits for one leader and published client URLs. Returns a follower, if there is one."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        time.sleep(0.05)
        try:
            stats = {url: get(url + "/v2/stats/self") for url in urls}
            members = [m for url in urls for m in get(url + "/v2/members")["members"]]
        except OSError:
            continue
        leaders = {own["leaderInfo"]["leader"] for own in stats.values()}
        if len(leaders) == 1 and all(leaders) and all(m["clientURLs"] for m in members):
            return next((url for url in urls if stats[url]["id"] not in leaders), urls[0])
    sys.exit("the cluster was not ready within 60 s")


if __name__ == "__main__":
    if sys.argv[1] == "urls":
        print(*free_urls(int(sys.argv[2])))
    else:
        print(wait(sys.argv[2:]))

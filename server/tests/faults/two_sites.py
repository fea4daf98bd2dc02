"""Two network namespaces, joined by a link with a round trip of 30 ms that can be cut.

The caller's namespace is the second site. Needs ip and /dev/net/tun, since netem is often missing.
"""

import collections
import fcntl
import multiprocessing
import os
import select
import struct
import time

from launcher import run

DELAY = 0.015
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
FIRST_SITE = ["ip", "netns", "exec", "first"]


def address(name):
    """Of the members a1 to a3, and b1 to b3."""
    return f"10.0.{'ab'.index(name[0])}.{name[1]}"


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
    return device


class Link:
    def __init__(self):
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        run("ip", "netns", "add", "first")
        self.ends = [open_device("wan-a"), open_device("wan-b")]
        run("ip", "link", "set", "wan-a", "netns", "first")
        for site, enter in [("a", FIRST_SITE), ("b", [])]:
            device = f"wan-{site}"
            for n in "123":
                run(*enter, "ip", "address", "add", f"{address(site + n)}/16", "dev", device)
            run(*enter, "ip", "link", "set", device, "up")
            run(*enter, "ip", "link", "set", "lo", "up")
        # In a thread, the test's own work would add to the delay.
        processes = multiprocessing.get_context("fork")
        self.cut = processes.Event()
        processes.Process(target=self.relay, daemon=True).start()

    def relay(self):
        in_flight = collections.deque()
        while True:
            wait = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
            for end in select.select(self.ends, [], [], wait)[0]:
                packet, other = os.read(end, 2048), self.ends[end == self.ends[0]]
                if not self.cut.is_set():
                    in_flight.append((time.monotonic() + DELAY, other, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                os.write(*in_flight.popleft()[1:])

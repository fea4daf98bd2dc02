"""The application: writes all along as the user `app`, and checks what the cluster promises it."""

import contextlib
import itertools
import re
import ssl
import threading
import time
from enum import Enum

from launcher import b64, equal, eventually, request

KEYS = {"key": b64("/app/life/"), "range_end": b64("/app/life0")}
# Seconds. A member's failure may cost an election, and a request to it one timeout.
REQUEST_TIMEOUT, PAUSE_MAX = 5, 15


class Harm(Enum):
    """The most that a chapter may do to the application."""

    NONE = "no request fails"
    MEMBER = "requests to one member fail"
    OUTAGE = "all requests fail for a while"
    LOSS = "the chapter's own writes may also be lost"


def context(folder):
    tls = ssl.create_default_context(cafile=folder / "client-ca.crt")
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    tls.load_cert_chain(folder / "client.crt", folder / "client.key")
    return tls


def endpoints(folder):
    return re.search(r'ETCDCTL_ENDPOINTS="(.*)"', (folder / "env").read_text())[1].split(",")


class Client(threading.Thread):
    """It reads its folder for each connection, as if the operator had copied that at once."""

    def __init__(self, folder):
        super().__init__(daemon=True)
        self.folder, self.keys, self.times, self.errors = folder, [], [], []
        self.lost, self.revision = set(), 0
        self.start()

    def call(self, number, method, **body):
        urls = endpoints(self.folder)
        # A new key and its certificate are two files.
        tls = eventually("a matching key", lambda: context(self.folder))
        url = f"{urls[number % len(urls)]}/v3/kv/{method}"
        return request("POST", url, body, tls=tls, timeout=REQUEST_TIMEOUT)

    def run(self):
        for number in itertools.count():
            time.sleep(0.2)
            key = b64(f"/app/life/{number}")
            try:
                header = self.call(number, "put", key=key).ok().json()["header"]
            except OSError as error:
                self.errors.append(error)
                continue
            # Also after a recovery, or fencing tokens would repeat.
            assert int(header["revision"]) > self.revision, f"{header} follows {self.revision}"
            self.revision = int(header["revision"])
            self.keys.append(key)
            self.times.append(time.monotonic())

    def await_write(self):
        count = len(self.times)
        eventually("a write", lambda: len(self.times) > count or not self.is_alive())
        assert self.is_alive(), "the client's check has failed"

    @contextlib.contextmanager
    def checking(self, harm):
        self.await_write()
        first = len(self.times) - 1
        self.errors.clear()
        yield
        self.await_write()
        if harm == Harm.NONE:
            equal(self.errors, [])
        if harm in (Harm.NONE, Harm.MEMBER):
            pause = max(b - a for a, b in itertools.pairwise(self.times[first:]))
            assert pause < PAUSE_MAX, f"no write for {pause:.0f} s: {self.errors[-3:]}"
        acknowledged = self.keys.copy()
        for number in range(len(endpoints(self.folder))):
            stored = {it["key"] for it in self.call(number, "range", **KEYS).ok().json()["kvs"]}
            if harm == Harm.LOSS and number == 0:
                self.lost |= set(acknowledged[first:]) - stored
            equal(set(acknowledged) - stored, self.lost)
        equal(self.call(0, "range", key=b64("/other")).status, 403)

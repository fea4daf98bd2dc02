"""The polling loop."""

import time
from collections.abc import Callable
from typing import TypeVar

# Seconds. Generous, so that a busy machine does not fail a test.
TIMEOUT = 60

T = TypeVar("T")


def eventually(what: str, probe: Callable[[], T | None], timeout: float = TIMEOUT) -> T:
    """Polls until `probe` returns a true value, and returns it. An OSError counts as false."""
    deadline, pause = time.monotonic() + timeout, 0.01
    while True:
        last: object
        try:
            if result := probe():
                return result
            last = result
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"timed out waiting for {what}; last result: {last}"
        time.sleep(pause)
        pause = min(2 * pause, 0.1)

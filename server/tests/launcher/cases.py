"""Runs a script's test cases, and reports each one's result and time."""

import argparse
import sys
import time
import traceback
from collections.abc import Callable, Sequence


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("server", help="the quorate binary")
    return parser


def equal(actual: object, expected: object) -> None:
    assert actual == expected, f"got {actual!r:.2000}, expected {expected!r:.2000}"


def run_cases(label: str, cases: Sequence[Callable[..., object]], *arguments: object) -> None:
    """Runs all cases in order, and exits afterwards if any failed."""
    failures = 0
    for case in cases:
        started, verdict = time.monotonic(), "ok"
        try:
            case(*arguments)
        except Exception:
            traceback.print_exc()
            failures, verdict = failures + 1, "FAIL"
        seconds = time.monotonic() - started
        print(f"{verdict} {label}: {case.__name__} ({seconds:.1f} s)", flush=True)
    if failures:
        sys.exit(f"{label}: {failures} of {len(cases)} cases failed")

#!/usr/bin/env python3
"""Summarizes the LCOV report on standard input for the directories that are named as arguments.

Prints the functions that never ran, and then the share of lines that ran in each directory.
"""

import re
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

FUNCTION = re.compile(r"\bfn (\w+)")


@dataclass
class Source:
    """The coverage of one file."""

    path: Path
    # How often each line ran.
    lines: dict[int, int]
    # How often the functions that start at each line ran. Generic ones have several instances.
    calls: Counter[int]

    def unreached(self) -> list[str]:
        """Lists the functions that never ran. Closures have no name, and are left out."""
        text = self.path.read_text().splitlines()
        starts = sorted(line for line, count in self.calls.items() if count == 0)
        names = ((line, FUNCTION.search(text[line - 1])) for line in starts)
        return [f"{line} {name[1]}" for line, name in names if name]


def parse(record: str) -> Source:
    source = Source(Path(), {}, Counter())
    starts: dict[str, int] = {}
    for line in record.splitlines():
        key, _, value = line.partition(":")
        number, _, rest = value.partition(",")
        if key == "SF":
            source.path = Path(value).resolve()
        elif key == "FN":
            starts[rest] = int(number)
        elif key == "FNDA":
            source.calls[starts[rest]] += int(number)
        elif key == "DA":
            source.lines[int(number)] = int(rest)
    return source


def main() -> None:
    sources = [parse(record) for record in sys.stdin.read().split("end_of_record")[:-1]]
    summary = []
    for directory in map(Path, sys.argv[1:]):
        root = directory.resolve()
        inside = [source for source in sources if source.path.is_relative_to(root)]
        counts = [count for source in inside for count in source.lines.values()]
        if not counts:
            sys.exit(f"the report has no line of {directory}")
        unreached = [
            f"{directory / source.path.relative_to(root)}:{function}"
            for source in inside
            for function in source.unreached()
        ]
        for function in unreached:
            print(function)
        covered = sum(count > 0 for count in counts)
        summary.append(
            f"{directory}: {covered / len(counts):.1%} of {len(counts)} lines ran; "
            f"{len(unreached)} functions never did"
        )
    print(*summary, sep="\n")


if __name__ == "__main__":
    main()

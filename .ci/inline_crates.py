"""Adds the items of internal crates to the rustdoc JSON on standard input.

cargo-semver-checks takes an item that is re-exported from another crate for a removed one. In the
output, the crates whose JSON files are named as arguments look like private modules instead, so a
moved item is compared with its release like any other.
"""

import json
import sys
from pathlib import Path
from typing import Any

# The fields whose numbers are item IDs. So are the values of `links`.
ID_FIELDS = {"id", "fields", "implementations", "impls", "items", "parent", "tuple", "variants"}

# Each crate's item IDs and crate IDs move to a range of this size.
RANGE = 1_000_000


def renumber(value: Any, field: str, offset: int, moved: dict[int, int]) -> Any:
    if isinstance(value, dict):
        return {
            key: renumber(inner, "id" if field == "links" else key, offset, moved)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [renumber(inner, field, offset, moved) for inner in value]
    if type(value) is int and field in ID_FIELDS:
        return moved.get(value, value + offset)
    # Crate 0 is the documented one.
    if field == "crate_id" and value != 0:
        return value + offset
    return value


def main() -> None:
    crates = [json.load(sys.stdin), *(json.loads(Path(name).read_text()) for name in sys.argv[1:])]
    definitions = {
        (summary["kind"], *summary["path"]): int(item) + number * RANGE
        for number, crate in enumerate(crates)
        for item, summary in crate["paths"].items()
        if summary["crate_id"] == 0
    }
    merged = crates[0] | {"index": {}, "paths": {}, "external_crates": {}}
    for number, crate in enumerate(crates):
        offset = number * RANGE
        # A reference to another crate leads to its definition, or else to the first reference.
        moved: dict[int, int] = {}
        for item, summary in crate["paths"].items():
            if summary["crate_id"] != 0:
                own = int(item) + offset
                first = definitions.setdefault((summary["kind"], *summary["path"]), own)
                if first != own:
                    moved[int(item)] = first
        for table in ("index", "paths"):
            for item, value in crate[table].items():
                if int(item) not in moved:
                    merged[table][int(item) + offset] = renumber(value, "", offset, moved)
        for external, value in crate["external_crates"].items():
            merged["external_crates"][int(external) + offset] = value
    sys.stdout.write(json.dumps(merged))


if __name__ == "__main__":
    main()

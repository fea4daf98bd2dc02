"""Prints the licenses of the crates that are linked into the binaries: licenses.py TARGET."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

NOTICE = re.compile(r"licen[cs]e|copying|notice|unlicense", re.IGNORECASE)


def output(*command: str) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def main() -> None:
    [target] = sys.argv[1:]
    metadata = output(
        "cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", target
    )
    tree = output(
        "cargo",
        "tree",
        "--locked",
        "--package=quorate",
        f"--target={target}",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
    )
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    crates_by_text: dict[str, list[str]] = defaultdict(list)
    print("The binaries contain Rust's standard library (MIT OR Apache-2.0) and these crates:\n")
    for package in json.loads(metadata)["packages"]:
        crate = f"{package['name']} v{package['version']}"
        if crate not in linked or package["source"] is None:
            continue
        print(f"{crate}: {package['license']} {package['repository'] or ''}".rstrip())
        # Crates that bundle C code have further licenses in subdirectories.
        for path in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            if NOTICE.match(path.name) and path.is_file() and path.suffix != ".rs":
                crates_by_text[path.read_text(errors="replace").strip()].append(crate)
    for text, crates in crates_by_text.items():
        print("", "=" * 79, *dict.fromkeys(crates), "", text, sep="\n")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Compares quoratectl with etcdctl 3.5 or 3.7 on v3-cases.txt, against quorate and etcd.

quoratectl must be next to the server binary, and runs through a link named etcdctl. etcd,
etcdctl and etcdutl come from PATH. quoratectl must also know every command and flag in their help.
"""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, free_port, new_directory, run


PRELUDE = """
set -o pipefail
first() {
    local count=$1 pid
    shift
    mkfifo output
    "$@" <&0 >output &
    pid=$!
    { head -n "$count"; kill "$pid"; cat >/dev/null; } <output
    rm output
    wait "$pid"
}
"""

TOOLS = ["etcdctl", "etcdutl"]
VERSION = run("etcdctl", "version").stdout.split()[-1]

# What differs between two servers or two runs.
MASKS = [
    (rb"127\.0\.0\.1:\d+", b"ADDRESS"),
    (rb"\b\d{15,20}\b", b"ID"),
    (rb" *\b[0-9a-f]{12,16}\b", b" ID"),
    (rb"[\d.]+(ms|\xc2\xb5s)|\d\.\d+s", b"TIME"),
    (rb'(remaining\(|"ttl":|"TTL" : )(5\d\d|600)', rb"\1SECONDS"),
    (rb'("raft_term":|"RaftTerm" : )[1-9]\d*', rb"\1TERM"),
    # etcdctl takes this line from a field of the snapshot stream that quorate does not send.
    (rb"Server version 3.7.0\n", b""),
    # A lock's key ends with its lease ID.
    (rb'"key":"bS[89][^"]+"', b'"key":LOCK'),
]

# Debian builds some versions of etcdctl with a table library that draws other frames.
FRAMES = {"─": "-", "│": "|"} | dict.fromkeys("┌┬┐├┼┤└┴┘", "+")


class Side:
    """A client, with its own server and working directory."""

    def __init__(self, client, server, is_quoratectl):
        self.cluster = Cluster(server, size=1)
        self.directory = new_directory()
        (self.directory / "all-bytes").write_bytes(bytes(range(256)))
        self.bin = new_directory()
        if is_quoratectl:
            (self.bin / "etcdctl").symlink_to(client)
        else:
            self.wrap(client)

    def wrap(self, etcdctl):
        """Redraws 3.5's tables before a case's pipeline sees them. 3.7 reads files in etcdutl."""
        redraw = ";".join(f"s/{box}/{plain}/g" for box, plain in FRAMES.items())
        script = self.bin / "etcdctl"
        pattern, command = "-w table", f"{etcdctl} \"$@\" | sed '{redraw}'"
        if VERSION == "3.7":
            pattern, command = "snapshot status", 'etcdutl "$@"'
        script.write_text(
            "#!/bin/bash\nset -o pipefail\n"
            f'[[ $* == *"{pattern}"* ]] || exec {etcdctl} "$@"\n{command}\n'
        )
        script.chmod(0o755)

    def run(self, script, at, closed):
        """Runs a script with this client, against the server and in the directory of `at`."""
        environment = {
            "PATH": f"{self.bin}:{os.environ['PATH']}",
            "QUORATECTL_OUTPUT_VERSION": VERSION,
            "ETCDCTL_ENDPOINTS": at.cluster.endpoints.removeprefix("http://"),
            # The defaults are too short for a busy machine.
            "ETCDCTL_COMMAND_TIMEOUT": "30s",
            "ETCDCTL_DIAL_TIMEOUT": "30s",
            "CLOSED": closed,
        }
        done = subprocess.run(
            ["timeout", "60", "bash", "-c", PRELUDE + script],
            env=environment,
            cwd=at.directory,
            input=b"",
            capture_output=True,
            check=False,
        )
        assert done.returncode not in (124, 127), (script, done)
        # etcdctl also logs each failed call as JSON.
        return done.returncode, done.stdout, re.sub(rb'(?m)^\{"level".*\n', b"", done.stderr)


def mask(text):
    for pattern, replacement in MASKS:
        text = re.sub(pattern, replacement, text)
    return text


def compare(server, theirs, ours, cases, closed):
    """Returns a description of each difference."""
    differences = []
    with theirs.cluster, ours.cluster:
        for case in cases:
            marker, script = case.split(" ", 1)
            is_exact = len(marker) == 2
            results = [
                side.run(script, theirs if is_exact else side, closed) for side in (theirs, ours)
            ]
            if not is_exact:
                results = [(code, mask(out), mask(err)) for code, out, err in results]
            expected, actual = (result[: 3 if "=" in marker else 2] for result in results)
            if expected != actual:
                differences.append(
                    f"{case}\n  server     {server}\n"
                    f"  etcdctl    {results[0]!r:.1500}\n  quoratectl {results[1]!r:.1500}"
                )
    return differences


def documented_lines(tool, path, seen):
    """Yields every command of etcd's `tool`, alone and with each new flag in its help."""

    def output(*words):
        return subprocess.run([tool, *words], capture_output=True, text=True, check=False).stdout

    yield path
    # etcdctl 3.7 lists its global flags only under `options`.
    text = output(*path, "--help") + (output("options") if not path else "")
    for entry in re.finditer(r"(?m)^ +(?:(-\w), )?(--[\w-]+).*", text):
        # Inherited flags have the same text everywhere.
        if (words := tuple(entry[0].split())) not in seen and entry[2] != "--help":
            seen.add(words)
            yield from ([*path, f"{flag}=1"] for flag in entry.groups() if flag)
    # cobra's completion names the subcommands, each with a tab and its description.
    for name in re.findall(r"(?m)^(\w[\w-]*)\t", output("__complete", *path, "")):
        if name != "help" and path != ["completion"]:
            yield from documented_lines(tool, [*path, name], seen)


def compare_help(quoratectl):
    """Returns the commands and flags of etcdctl and etcdutl that quoratectl does not know."""
    links, unknown = new_directory(), []
    for name in TOOLS:
        (links / name).symlink_to(quoratectl)
    for name in TOOLS:
        tool = shutil.which(name) or sys.exit(f"{name} is not installed")
        lines = list(documented_lines(tool, [], set()))
        assert ["snapshot"] in lines and any("-w=1" in line for line in lines), lines
        for line in lines:
            command = [links / name, *line, "--help"]
            done = subprocess.run(command, env={}, capture_output=True, text=True, check=False)
            if re.search("unexpected argument|unrecognized subcommand", done.stderr):
                unknown.append(f"{name} {' '.join(line)}\n  {done.stderr.splitlines()[0]}")
    return unknown


def main():
    quorate = Path(argument_parser(__doc__).parse_args().server).resolve()
    etcdctl = shutil.which("etcdctl") or sys.exit("etcdctl is not installed")
    lines = Path(__file__).with_name("v3-cases.txt").read_text().splitlines()
    cases = [line for line in lines if line and not line.startswith("#")]
    closed = f"127.0.0.1:{free_port()}"
    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(compare_help, quorate.with_name("quoratectl"))]
        for server in (quorate, "etcd"):
            theirs = Side(etcdctl, server, is_quoratectl=False)
            ours = Side(quorate.with_name("quoratectl"), server, is_quoratectl=True)
            runs.append(pool.submit(compare, server, theirs, ours, cases, closed))
        differences = [difference for run in runs for difference in run.result()]
    print(*differences, sep="\n")
    print(f"{len(cases)} commands against 2 servers: {len(differences)} differences")
    sys.exit(bool(differences))


if __name__ == "__main__":
    main()

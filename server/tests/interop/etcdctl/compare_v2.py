#!/usr/bin/env python3
"""Compares quoratectl with etcdctl 3.4 on the commands in v2-cases.txt.

Usage: run PATH_TO_QUORATE   (quoratectl must be next to it; etcd and etcdctl on PATH)

Each client runs all cases against a new quorate and a new etcd of its own, all four at once.
quoratectl runs through a link named etcdctl.
"""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Member, free_url, new_directory

# How many of (exit code, stdout, stderr) a line's first character asks to compare.
COMPARED = {"=": 3, "~": 2, "?": 1}

# Text that differs from run to run.
VARYING = [
    (r"127\.0\.0\.1:\d+", "ADDRESS"),
    (r"\b[0-9a-f]{12,16}\b", "ID"),
    (r'"expiration":"[^"]+"', '"expiration":TIME'),
    (r'("ttl":|TTL: )5\d\d', r"\g<1>5xx"),
    (r"stty: .*\n", ""),
]


def normalize(text):
    for pattern, replacement in VARYING:
        text = re.sub(pattern, replacement, text)
    return text


def run_commands(client, server, cases):
    name = new_directory()
    (name / "etcdctl").symlink_to(client)
    with Member(server, "one", None, "--enable-v2") as member:
        member.wait_healthy()
        # etcd uses an index when it records the cluster version.
        member.until("a version", lambda: "not_decided" not in member.send("GET", "/version").text)
        environment = {
            "PATH": f"{name}:{os.environ['PATH']}",
            "ETCDCTL_API": "2",
            "ETCDCTL_PEERS": member.url,
            "URL": member.url,
            "PEER": member.peer,
            "CLOSED": free_url(),
        }
        for case in cases:
            # The default timeouts are too short for a busy machine.
            script = case[2:].replace("etcdctl", "etcdctl --timeout=20s --total-timeout=25s")
            done = subprocess.run(
                ["timeout", "30", "bash", "-o", "pipefail", "-c", script],
                env=environment,
                cwd=name,
                input="",
                capture_output=True,
                text=True,
                check=False,
            )
            if done.returncode == 124:
                sys.exit(f"{client} timed out: {case}")
            result = (done.returncode, normalize(done.stdout), normalize(done.stderr))
            yield result[: COMPARED[case[0]]]


def main():
    quorate = Path(sys.argv[1]).resolve()
    etcdctl = shutil.which("etcdctl") or sys.exit("etcdctl is not installed")
    lines = Path(__file__).with_name("v2-cases.txt").read_text().splitlines()
    cases = [line for line in lines if line and not line.startswith("#")]
    differences = 0
    servers, clients = (quorate, "etcd"), (etcdctl, quorate.with_name("quoratectl"))
    with ThreadPoolExecutor(4) as pool:
        runs = [[pool.submit(list, run_commands(c, s, cases)) for c in clients] for s in servers]
    for server, pair in zip(servers, runs, strict=True):
        expected, actual = (run.result() for run in pair)
        for case, theirs, ours in zip(cases, expected, actual, strict=True):
            if theirs != ours:
                differences += 1
                print(f"{case}\n  server     {server}\n  etcdctl    {theirs}\n  quoratectl {ours}")
    print(f"{len(cases)} commands against 2 servers: {differences} differences")
    sys.exit(differences > 0)


if __name__ == "__main__":
    main()

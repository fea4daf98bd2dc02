#!/usr/bin/env python3
"""Applies random access files over each other, on quorate and on etcd, with interruptions."""

import json
import random
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, new_directory, run, run_cases

FILES = 6
RANGES = [
    {"prefix": ""},
    {"prefix": "/a"},
    {"key": "/a"},
    {"from": "/a"},
    {"from": "/a", "to": "/z"},
    {"key": "/w==", "base64": True},
]
MODES = ["read", "write", "readwrite"]
CHANGES = ("Add", "Delete", "Grant", "Revoke", "Password", "Enable", "Disable")


def some(rng, items):
    return [item for item in items if rng.random() < 0.6]


def random_rules(rng):
    """Returns a file in the form of an export."""
    names = some(rng, ["app", "ci", "ops"])
    roles = [
        {"name": name, "permissions": [{"access": rng.choice(MODES), **it} for it in ranges]}
        for name, ranges in ((name, some(rng, RANGES)) for name in names)
    ]
    users = [{"name": it, "roles": some(rng, [*names, "root"])} for it in some(rng, ["a", "b"])]
    prefixes = some(rng, ["/a", "/b\\"])
    return {
        "authentication": rng.random() < 0.8,
        "roles": roles,
        "users": [*users, {"name": "root", "roles": ["root"]}],
        "limits": [{"prefix": it, "keys": rng.randint(1, 2)} for it in prefixes],
    }


def save(rules, passwords):
    """JSON is YAML too."""
    directory = new_directory()
    for name, password in passwords.items():
        (directory / name).write_text(password)
    users = [
        it | {"password-file": it["name"]} if it["name"] in passwords else it
        for it in rules["users"]
    ]
    (directory / "access.yaml").write_text(json.dumps(rules | {"users": users}))
    return directory / "access.yaml"


def unordered(value):
    if isinstance(value, list):
        return sorted(map(unordered, value), key=repr)
    if isinstance(value, dict):
        return {key: unordered(it) for key, it in sorted(value.items())}
    return value


def apply_in_pieces(command):
    """Kills each run when it begins its second change. Returns the number of runs."""
    for runs in range(1, 500):
        with subprocess.Popen(
            [*command, "--debug"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ) as child:
            changes, lines = 0, []
            for line in child.stderr:
                lines.append(line)
                changes += line.startswith("Calling") and any(it in line for it in CHANGES)
                if changes == 2 and runs <= 40:
                    child.kill()
        if child.returncode >= 0:
            assert child.returncode == 0, lines
            return runs
    raise AssertionError("it never ends")


def each_file_gives_its_export(server, binary, seed):
    rng, runs = random.Random(seed), 0
    with Cluster(binary, 1, ["--bcrypt-cost=4"]) as cluster:
        ctl = [f"{server}ctl", f"--endpoints={cluster.endpoints}", "--total-timeout=60s"]
        root = [*ctl, "--user=root:pw"]
        for _ in range(FILES):
            rules = random_rules(rng)
            names = [it["name"] for it in rules["users"]]
            passwords = {it: rng.choice("xy") for it in some(rng, names)} | {"root": "pw"}
            apply = [*root, "access", "apply", save(rules, passwords), "--prune"]
            runs += apply_in_pieces([*apply, "--yes"])
            run(*apply, "--dry-run")
            if binary != server:
                del rules["limits"]
            export = json.loads(run(*root, "access", "export", "--json").stdout)
            assert unordered(export) == unordered(rules), (export, rules)
            for name, password in passwords.items() if rules["authentication"] else []:
                run(*ctl, f"--user={name}:{password}", "user", "get", name)
    assert runs > 2 * FILES, f"only {runs} runs, so few were interrupted"


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("etcd", help="an etcd binary")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=2, help="how many to run")
    arguments = parser.parse_args()
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        for binary in [arguments.server, arguments.etcd]:
            cases = [each_file_gives_its_export]
            run_cases(f"{binary}, seed {seed}", cases, arguments.server, binary, seed)


if __name__ == "__main__":
    main()

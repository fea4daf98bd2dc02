#!/usr/bin/env python3
"""Gives etcd random permissions, and compares its decisions with quorate's after every route."""

import itertools
import random
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, b64, new_directory, run_cases
from routes import ctl, etcd_tool, moving_one_way, restore, save, start
from workload import ROOT_PASSWORD, Client

ROOT = f"--user=root:{ROOT_PASSWORD}"
PATHS = [b"/a", b"/b/c"]
KEYS = sorted([b"\0", b"/", b"/a\0", b"/b", b"0", b"z", b"\xff", *PATHS])
# In a permission or a request, an empty end means one key, and a zero byte means no bound.
RANGES = [(key, end) for key in KEYS for end in (b"", b"\0")]
RANGES += list(itertools.combinations(KEYS, 2))
# etcd 3.4 accepts all of these. It lists a range twice if another with that key comes first.
ODD_ROLES = {
    "from-empty": [(b"", b"\0", 2), (b"", b"z", 2), (b"", b"", 2)],
    "inverted": [(b"z", b"/", 2), (b"/a", b"/a", 2)],
    "unknown-type": [(b"\0", b"\0", 3)],
    "twice": [(b"/", b"", 0), (b"/", b"0", 0), (b"/", b"0", 1)],
    "guest": [(b"\0", b"\0", 2)],
}
RANDOM_ROLES = [f"role{n}" for n in range(6)]
USERS = [*ODD_ROLES, *(f"user{n}" for n in range(5))]
PASSWORD = "pw"


def random_permission(rng):
    key = rng.choice([b"", *KEYS])
    return key, rng.choice([b"", b"\0", *KEYS]), rng.choice([0, 0, 1, 1, 2, 2, 3])


def grant(client, role, key, end, kind):
    """Each server refuses some of the permissions."""
    permission = {"key": b64(key), "range_end": b64(end), "permType": kind}
    client.call("auth/role/grant", name=role, perm=permission)


def populate(client, rng):
    """Returns the permissions of each role."""
    roles = {name: [random_permission(rng) for _ in range(4)] for name in RANDOM_ROLES} | ODD_ROLES
    for name, permissions in roles.items():
        client.ok("auth/role/add", name=name)
        for permission in permissions:
            grant(client, name, *permission)
    for name in USERS:
        client.ok("auth/user/add", name=name, password=PASSWORD)
        others = rng.sample([*RANDOM_ROLES, "from-empty", "inverted"], rng.randint(1, 3))
        for role in [name] if name in ODD_ROLES else others:
            client.ok("auth/user/grant", user=name, role=role)
    client.ok("auth/user/add", name="locked", options={"no_password": True})
    client.ok("auth/user/grant", user="locked", role="guest")
    client.enable_auth()
    for key in KEYS:
        client.ok("kv/put", key=b64(key), value=b64("secret"))
    return roles


def allowed(cluster, ranges):
    """The set of (user, access, key, end) that the cluster allows. It changes no key."""
    client, found = Client(cluster), set()
    for user in [*USERS, "locked"]:
        token = client.login(user, PASSWORD if user in USERS else "") or ""
        assert bool(token) == (user in USERS), user
        for key, end in ranges:
            keys = {"key": b64(key), "range_end": b64(end)}
            # The permissions of a branch are checked although it does not run.
            delete = {"failure": [{"request_delete_range": keys}]}
            for access, path, request in ("read", "kv/range", keys), ("write", "kv/txn", delete):
                error = client.call(path, token=token, **request).get("error")
                assert not error or error.endswith(("permission denied", "name is empty")), error
                found |= set() if error else {(user, access, key, end)}
    return found


def compare(route, actual, expected):
    wider, narrower = sorted(actual - expected), sorted(expected - actual)
    assert not wider, f"{route} widens access by {len(wider)}, such as {wider[:5]}"
    assert not narrower, f"{route} narrows access by {len(narrower)}, such as {narrower[:5]}"


def v2(cluster, user, password, path, body=None):
    """Returns whether a request of the v2 API succeeds."""
    method, login = "PUT" if body else "GET", user and f"{user}:{password}"
    response = cluster.members[0].send(method, f"/v2/{path}", body, user=login)
    assert response.status < 300 or response.status == 401, response
    return response.status < 300


def check(route, cluster, ranges, expected):
    compare(route, allowed(cluster, ranges), expected)
    for user, path in itertools.product([*USERS, "locked", None], PATHS):
        if v2(cluster, user, PASSWORD if user in USERS else "", "keys" + path.decode()):
            assert (user, "read", path, b"") in expected, f"{route}: {user} reads {path} in v2"


def revoke(cluster, revocations):
    client = Client(cluster)
    for role, (key, end, _) in revocations:
        client.call("auth/role/revoke", role=role, key=b64(key), range_end=b64(end))


def no_route_changes_a_decision(server, etcd, seed):
    rng = random.Random(seed)
    ranges = sorted({(key, b"") for key in KEYS} | {(b"\0", b"\0"), *rng.sample(RANGES, 8)})
    with Cluster(etcd, 1, ["--bcrypt-cost=4"]) as source, Cluster(server, 1) as target:
        # The users come after the snapshot, so that `move run` has to copy them.
        with moving_one_way(source, target, ROOT):
            roles = populate(Client(source), rng)
            expected = allowed(source, ranges)
            assert ("guest", "write", b"\0", b"\0") in expected
        check("a move", target, ranges, expected)
        # etcd is unhealthy until its fence is removed.
        start(source, etcd, wait=False)
        ctl(server, f"--endpoints={source.endpoints}", ROOT, "alarm", "disarm")
        # An import that keeps quorate's users must know that these roles allow nothing in etcd.
        void = ["from-empty", "unknown-type"]
        for role in void:
            grant(Client(target), role, b"/a", b"", 0)
        line = [f"--endpoints={target.endpoints}", ROOT, "import", f"--from-v3={source.endpoints}"]
        said = ctl(server, *line, f"--from-username=root:{ROOT_PASSWORD}", succeeds=False).stderr
        assert all(f"user {role} could read /a" in said for role in void), said

        snapshot, backup = save(etcd, source, ROOT), new_directory() / "backup"
        source.terminate()
        directory = source.members[0].data_dir
        ctl(server, "import", f"--from-data-dir={directory}", f"--to-file={backup}", "--only=both")
        for route, file in ("a restore", snapshot), ("an import", backup):
            target.terminate()
            restore(target, f"{server}ctl", file)
            start(target, server)
            check(route, target, ranges, expected)

        start(source, server, "--import-etcd-data")
        check("a swap", source, ranges, expected)
        # A revocation must remove as much as it does in etcd.
        revocations = [(role, rng.choice(roles[role])) for role in RANDOM_ROLES]
        revocations.append(("twice", roles["twice"][-1]))
        revoke(source, revocations)
        actual = allowed(source, ranges)
        source.terminate()
        start(source, etcd)
        revoke(source, revocations)
        compare("a revocation", actual, allowed(source, ranges))

        client = Client(target)
        for role in RANDOM_ROLES:
            grant(client, role, *random_permission(rng))
        expected = allowed(target, ranges)
        # etcd has no equivalent of a v2 pattern, so it must grant nothing there.
        patterns = {"role": "inverted", "grant": {"kv": {"read": ["/*"], "write": ["/a"]}}}
        assert v2(target, "root", ROOT_PASSWORD, "auth/roles/inverted", patterns)
        snapshot = save(etcd, target, ROOT)
        source.terminate()
        restore(source, etcd_tool(etcd), snapshot)
        start(source, etcd)
        compare("the way back", allowed(source, ranges), expected)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("etcd", help="an etcd binary, beside its tools")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many to run")
    arguments = parser.parse_args()
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        label, cases = f"{arguments.etcd}, seed {seed}", [no_route_changes_a_decision]
        run_cases(label, cases, arguments.server, arguments.etcd, seed)


if __name__ == "__main__":
    main()

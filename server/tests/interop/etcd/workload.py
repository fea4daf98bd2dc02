"""Seeded random v3 requests, and a dump of everything that a migration must keep."""

import json
import random

from launcher import b64

KEYS = [b"/a", b"/a/b", b"/a/b/c", b"/a//b", b"/a/", b"/", b"\0", b"\xff\xfe", b"/\xc3", b"plain"]
KEYS += [b"/k/%d" % n for n in range(20)] + [b"/long/" + b"k" * 5000]
USERS = ["ann", "bob", "guest", "zo\u00eb"]
ROLES = ["reader", "writer", "guest"]
PASSWORDS = ["one", "two"]
ROOT_PASSWORD = "secret"
ALL = {"key": b64("\0"), "range_end": b64("\0")}


class Client:
    """Calls the JSON gateway of a running member as root, or as another user."""

    def __init__(self, cluster):
        self.cluster, self.token = cluster, None
        self.token = self.login("root", ROOT_PASSWORD)

    def call(self, path, /, token=None, **request):
        """Returns the response, which has the field `error` if the request was refused."""
        token = self.token if token is None else token
        headers = {"Authorization": token} if token else {}
        response = self.cluster.running()[0].send("POST", f"/v3/{path}", request, headers=headers)
        return response.json() if response.status < 300 else {"error": response.json()["message"]}

    def ok(self, path, /, **request):
        response = self.call(path, **request)
        assert "error" not in response, (path, response)
        return response

    def login(self, name, password):
        return self.call("auth/authenticate", token="", name=name, password=password).get("token")

    def enable_auth(self):
        self.call("auth/user/add", name="root", password=ROOT_PASSWORD)
        self.call("auth/role/add", name="root")
        self.ok("auth/user/grant", user="root", role="root")
        self.ok("auth/enable")
        self.token = self.login("root", ROOT_PASSWORD)

    def revision(self):
        return int(self.ok("kv/range", key=b64("any"))["header"]["revision"])

    def dump_data(self):
        kvs, leases = self.ok("kv/range", **ALL).get("kvs", []), {}
        for lease in self.ok("lease/leases").get("leases", []):
            found = self.ok("lease/timetolive", ID=lease["ID"], keys=True)
            leases[lease["ID"]] = [found["grantedTTL"], sorted(found.get("keys", []))]
        return {"kvs": kvs, "leases": leases}

    def dump(self, logins=True):
        """From 3.6 on, this also makes etcd commit its database, by reading users and roles."""
        data, users, roles = self.dump_data(), {}, {}
        for name in self.ok("auth/user/list").get("users", []):
            passwords = [it for it in PASSWORDS if logins and self.login(name, it)]
            users[name] = [self.ok("auth/user/get", name=name).get("roles", []), passwords]
        for name in self.ok("auth/role/list").get("roles", []):
            # Recent versions of etcd list a made-up permission for root.
            found = [] if name == "root" else self.ok("auth/role/get", role=name).get("perm", [])
            roles[name] = sorted(json.dumps(it, sort_keys=True) for it in found)
        is_open = "error" not in self.call("kv/range", token="", key=b64("any"))
        return data | {"users": users, "roles": roles, "open": is_open}


class Workload:
    """Many requests fail on purpose, because etcd logs those too."""

    def __init__(self, seed, value_sizes=(0, 1, 20, 300, 4100, 70_000), minor_version=4):
        self.random, self.value_sizes = random.Random(seed), value_sizes
        self.minor_version = minor_version

    def run(self, client, requests, changes_users=True):
        steps = [self.write] * 12 + [self.lease] * 2 + [self.change_users] * 4 * changes_users
        steps += [self.write_as_user] * changes_users
        for _ in range(requests):
            is_compaction = self.random.random() < 0.01
            (self.compact if is_compaction else self.random.choice(steps))(client)

    def chance(self, probability):
        return self.random.random() < probability

    def key(self):
        return b64(self.random.choice(KEYS))

    def range(self):
        key = self.random.choice(KEYS)
        end = b"" if self.chance(0.7) else b"\0" if self.chance(0.03) else key + b"\xff"
        return {"key": b64(key), "range_end": b64(end)}

    def lease_id(self):
        return self.random.choice([1, 2, 3, 2**62])

    def put(self):
        put = {"key": self.key(), "ignore_value": self.chance(0.1)}
        if not put["ignore_value"]:
            size = self.random.choice(self.value_sizes)
            put["value"] = b64(self.random.randbytes(size) if size > 1 else b"x" * size)
        if self.chance(0.3):
            return put | {"lease": self.lease_id()}
        return put | {"ignore_lease": self.chance(0.1)}

    def compare(self):
        target, field, operand = self.random.choice(
            [
                ("VERSION", "version", self.random.randrange(3)),
                ("CREATE", "create_revision", self.random.randrange(60)),
                ("MOD", "mod_revision", self.random.randrange(200)),
                ("VALUE", "value", b64("x")),
                ("LEASE", "lease", self.random.randrange(3)),
            ]
        )
        result = self.random.choice(["EQUAL", "NOT_EQUAL", "LESS", "GREATER"])
        return self.range() | {"target": target, field: operand, "result": result}

    def op(self, depth):
        if depth < 2 and self.chance(0.15):
            return {"request_txn": self.txn(depth + 1)}
        if self.chance(0.15):
            # Before 3.7, etcd's own members diverge if an outermost read fails.
            revision = self.random.choice([0, 30]) if depth or self.minor_version >= 7 else 0
            return {"request_range": self.range() | {"revision": revision}}
        if depth == 0 and self.chance(0.2):
            # Not nested: etcd can crash when a nested put needs a key that was just deleted.
            return {"request_delete_range": {"key": self.key()}}
        return {"request_put": self.put()}

    def txn(self, depth=0):
        def some(make):
            return [make() for _ in range(self.random.randrange(4))]

        branches = {name: some(lambda: self.op(depth)) for name in ("success", "failure")}
        return {"compare": some(self.compare)} | branches

    def write(self, client):
        if self.chance(0.5):
            client.call("kv/put", **self.put())
        elif self.chance(0.2):
            client.call("kv/deleterange", **self.range())
        else:
            client.call("kv/txn", **self.txn())

    def write_as_user(self, client):
        token = client.login(self.random.choice(USERS), self.random.choice(PASSWORDS))
        for _ in range(5 if token else 0):
            client.call("kv/put", token=token, prev_kv=self.chance(0.3), **self.put())
            client.call("kv/deleterange", token=token, key=self.key())
            put = {"request_put": {"key": self.key()}}
            client.call("kv/txn", token=token, compare=[self.compare()], success=[put])
            client.call("auth/role/add", token=token, name="denied")

    def lease(self, client):
        if self.chance(0.8):
            client.call("lease/grant", ID=self.lease_id(), TTL=self.random.randrange(3000, 9000))
        else:
            client.call("lease/revoke", ID=self.lease_id())

    def compact(self, client):
        client.call("kv/compaction", revision=client.revision(), physical=True)

    def change_users(self, client):
        user, role = self.random.choice(USERS), self.random.choice(ROLES)
        password, keys = self.random.choice(PASSWORDS), self.range()
        if self.chance(0.4):
            keys = {"key": b64("/"), "range_end": b64("0")}
        kind = self.random.choice(["READ", "WRITE", "READWRITE"])
        options = {"no_password": user == "guest"}
        additions = [
            ("user/add", {"name": user, "password": password, "options": options}),
            ("role/add", {"name": role}),
            ("user/grant", {"user": user, "role": role}),
            ("role/grant", {"name": role, "perm": keys | {"permType": kind}}),
        ]
        others = [
            ("user/changepw", {"name": user, "password": password}),
            ("user/revoke", {"name": user, "role": role}),
            ("role/revoke", keys | {"role": role}),
            ("user/delete", {"name": user}),
            ("role/delete", {"role": role}),
        ]
        path, request = self.random.choice(additions * 5 + others)
        client.call(f"auth/{path}", **request)

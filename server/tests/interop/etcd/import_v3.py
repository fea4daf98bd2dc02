#!/usr/bin/env python3
"""Tests `quoratectl import --from-v3` with the etcd 3.5 on PATH. Needs etcdctl and openssl too."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from interop.kubernetes.apiserver import ApiServer, config_map, version_of
from launcher import (
    Cluster,
    argument_parser,
    b64,
    equal,
    eventually,
    free_port,
    free_url,
    new_directory,
    run,
    run_cases,
)


def run_import(target, source_urls, *flags, **options):
    quoratectl = [f"{target.binary}ctl", "--json", f"--endpoints={target.endpoints}"]
    return run(*quoratectl, "import", f"--from-v3={source_urls}", *flags, **options)


def contents(cluster, revision=0):
    return cluster.call("kv/range", key=b64("\0"), range_end=b64("\0"), revision=revision).get(
        "kvs"
    )


def put(cluster, keys, lease=0):
    puts = [{"request_put": {"key": b64(key), "value": b64(key), "lease": lease}} for key in keys]
    return int(cluster.call("kv/txn", success=puts)["header"]["revision"])


def one_revision_during_writes(server):
    with Cluster("etcd", 1) as etcd, Cluster(server) as quorate, ThreadPoolExecutor() as pool:
        for group in range(25):
            lease = etcd.call("lease/grant", TTL=600 + group)["ID"]
            put(etcd, [b"/%c/%d" % (2 * n, group) for n in range(128)], lease)
        done = threading.Event()

        def write_to_first_and_last_page():
            while not done.is_set():
                put(etcd, [b"\0", b"\xff"])

        writer = pool.submit(write_to_first_and_last_page)
        try:
            # The first endpoint of each cluster is down.
            quorate.members[0].stop()
            sources = f"http://127.0.0.1:{free_port()},{etcd.endpoints}"
            result = run_import(quorate, sources, "--total-timeout=60s")
        finally:
            done.set()
        writer.result()
        assert "the source has changed" in result.stderr, result
        equal(contents(quorate), contents(etcd, json.loads(result.stdout)["revision"]))

        etcd.call("lease/revoke", ID=lease)
        last = put(etcd, ["last"])
        result = run_import(quorate, etcd.endpoints, "--overwrite", "--prune", "--prefix=")
        assert "Warning" not in result.stderr, result
        equal(contents(quorate), contents(etcd))
        equal(quorate.call("lease/timetolive", ID=lease)["TTL"], "-1")
        assert put(quorate, ["next"]) > last


def imported_lease_expires(server):
    with Cluster("etcd", 1) as etcd, Cluster(server, 1) as quorate:
        put(etcd, ["leased"], etcd.call("lease/grant", TTL=5)["ID"])
        equal(json.loads(run_import(quorate, etcd.endpoints).stdout)["keys"], 1)
        eventually("expiry", lambda: contents(quorate) is None)


def refusals_change_nothing(server):
    with Cluster("etcd", 1) as etcd, Cluster(server, 1) as quorate:
        put(etcd, ["a", "k" * 40_000])
        put(quorate, ["b"], quorate.call("lease/grant", TTL=600)["ID"])
        before = contents(etcd), contents(quorate)
        assert "limited to 32768" in run_import(quorate, etcd.endpoints, succeeds=False).stderr
        swapped = [f"--endpoints={etcd.endpoints}", "import", f"--from-v3={quorate.endpoints}"]
        result = run(f"{server}ctl", *swapped, "--prune", "--prefix=", succeeds=False)
        assert "--endpoints one of quorate" in result.stderr, result
        equal((contents(etcd), contents(quorate)), before)
        assert "leases" not in etcd.call("lease/leases")


def tls_and_authentication(server):
    files, url = new_directory(), free_url("https")
    issue = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    leaf = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for line in (
        f"{issue} -subj /CN=ca -out ca -keyout ca-key",
        f"{issue} -subj /CN=unknown -out cert -keyout key -CA ca -CAkey ca-key {leaf}",
    ):
        run(*line.split(), cwd=files)
    flags = ["--listen-client-urls={url}," + url, f"--trusted-ca-file={files}/ca"]
    flags += [f"--cert-file={files}/cert", f"--key-file={files}/key", "--client-cert-auth"]
    with Cluster("etcd", 1, flags) as etcd, Cluster(server, 1) as quorate:
        put(etcd, ["a", "b"], etcd.call("lease/grant", TTL=600)["ID"])
        expected = contents(etcd)
        tls = [f"--from-{name}-file={files}/{name}" for name in ("ca", "cert", "key")]
        result = run_import(quorate, url, *tls, succeeds=False)
        assert "require client certificates" in result.stderr, result
        secured_url = free_url("https")
        with Cluster(server, 1, [flag.replace(url, secured_url) for flag in flags]) as secured:
            own = [flag.replace("--from-", "--") for flag in tls]
            quoratectl = [f"{server}ctl", f"--endpoints={secured_url}", *own]
            run(*quoratectl, "import", f"--from-v3={url}", *tls)
            equal(contents(secured), expected)
        etcd.enable_auth("secret")
        for flags, message in [
            ([*tls[1:], "--total-timeout=100ms"], "certificate"),
            (tls, "permission denied"),
            ([*tls, "--from-username=root:wrong"], "invalid user ID or password"),
            ([*tls, "--from-username=root:secret"], "would widen access"),
        ]:
            result = run_import(quorate, url, *flags, succeeds=False)
            assert message in result.stderr, result
        flags = [*tls, "--from-username=root", "--allow-wider-access"]
        run_import(quorate, url, *flags, input="secret\n")
        equal(contents(quorate), expected)


def kubernetes(server):
    with Cluster("etcd", 1) as etcd, Cluster(server) as quorate:
        with ApiServer(etcd) as api:
            maps = api.config_maps("moved")
            created = [api.call("POST", maps, config_map(f"item-{n}", n)) for n in range(100)]
            paths = [maps, "/api/v1/namespaces", "/api/v1/services"]
            lists = [api.call("GET", path) for path in paths]
        run_import(quorate, etcd.endpoints)
        equal(contents(quorate), contents(etcd))
        with ApiServer(quorate) as api:
            equal(
                [api.call("GET", path)["items"] for path in paths], [old["items"] for old in lists]
            )
            # A controller's cached object is still valid, and its watch is told to list again.
            updated = api.call("PUT", f"{maps}/item-0", created[0] | {"data": {}})
            assert version_of(updated) > version_of(lists[-1])
            kind, status = next(api.watch(maps, version_of(lists[0])))
            equal((kind, status.get("code")), ("ERROR", 410))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--short", action="store_true", help="do not move a kube-apiserver's data")
    arguments = parser.parse_args()
    cases = [one_revision_during_writes, imported_lease_expires, refusals_change_nothing]
    cases.append(tls_and_authentication)
    run_cases("import", cases if arguments.short else [*cases, kubernetes], arguments.server)


if __name__ == "__main__":
    main()

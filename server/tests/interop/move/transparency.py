"""Clients find at a relay what they find at the member behind it, in both stores."""

import importlib
import queue
import ssl
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import certificates
from deployment import Move
from launcher import TIMEOUT, b64, equal, free_port, free_url, new_directory, request, run


def primaries(move):
    """Starts the move, and yields the member that serves before and after each of two switches."""
    move.start()
    yield move.etcd.members[0]
    for store in "quorate", "etcd":
        move.switch(store)
        yield getattr(move, store).members[0]


def cluster_id(url, **options):
    status = request("POST", f"{url}/v3/maintenance/status", {}, **options)
    return status.ok().json()["header"]["cluster_id"]


def restart_with(move, *flags):
    """Gives further flags to etcd, and to the copy that will be restored."""
    move.quorate_flags = flags
    for member in move.etcd.members:
        member.stop()
        member.command += flags
        member.start()
        member.wait_healthy()


def watch_with_etcd3gw(url, member):
    """The library parses each HTTP chunk as one message, and ends silently if that fails."""
    library, events = importlib.import_module("etcd3gw"), queue.SimpleQueue()
    client = library.client("127.0.0.1", urlsplit(url).port, api_path="/v3/")
    start = int(member.call("kv/range", key=b64("a"))["header"]["revision"]) + 1
    watcher = library.watch.Watcher(client, "a", events.put, start_revision=start)
    values = ["v" * size for size in (1, 30_000, 1_000_000)] + [str(n) for n in range(200)]
    try:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda it: member.call("kv/put", key=b64("a"), value=b64(it)), values))
        received = [events.get(timeout=TIMEOUT)["kv"] for _ in values]
    finally:
        watcher.stop()
    equal([int(it["mod_revision"]) for it in received], list(range(start, start + len(values))))
    equal(sorted(it["value"].decode() for it in received), sorted(values))


def etcd3gw_gets_large_and_adjacent_events(server, etcd):
    with Move(server, etcd) as move:
        for member in primaries(move):
            for url in member.url, move.endpoints:
                watch_with_etcd3gw(url, member)


def an_ipv6_client_is_served(server, etcd):
    with Move(server, etcd, tls=True, public=[f"https://[::1]:{free_port()}"]) as move:
        for member in primaries(move):
            equal(cluster_id(move.endpoints, tls=move.tls), cluster_id(member.url, tls=move.tls))
            move.etcdctl(move, "put", "a", member.url)
            equal(member.call("kv/range", key=b64("a"))["kvs"][0]["value"], b64(member.url))


def is_admitted(url, tls):
    try:
        return request("GET", f"{url}/version", tls=tls).ok().status == 200
    except (ssl.SSLError, ConnectionError):
        return False


def intermediate_cas_and_revocation_lists_apply(server, etcd):
    with Move(server, etcd, tls=True) as move:
        # The CA of `init` allows no intermediates.
        root = certificates.issue(None, "/CN=company", is_ca=True)
        intermediate = certificates.issue(root, "/CN=team", is_ca=True)
        leaf, key = certificates.issue(intermediate, "/CN=app")
        chain, trusted, crl = (move.directory / it for it in ("chain", "trusted", "revoked"))
        chain.write_text(leaf.read_text() + intermediate[0].read_text())
        trusted.write_text(root[0].read_text() + certificates.client_ca(move)[0].read_text())
        move.ctl("cert", "add", move.pki, "gone")
        revoked = (move.pki / "gone").rename(move.directory / "gone")
        move.ctl("cert", "revoke", move.pki, "gone")
        as_pem = move.pki / "a/client-ca.revoked.crl"
        run("openssl", "crl", "-in", as_pem, "-outform=DER", "-out", crl)
        restart_with(move, f"--trusted-ca-file={trusted}", f"--client-crl-file={crl}")
        clients = [
            (move.pki / "app/client.crt", move.pki / "app/client.key", True),
            (chain, key, True),
            (leaf, key, False),
            (revoked / "client.crt", revoked / "client.key", False),
        ]
        for member in primaries(move):
            for url in member.url, move.endpoints:
                for certificate, own_key, is_valid in clients:
                    tls = certificates.context(move, certificate, own_key)
                    assert is_admitted(url, tls) == is_valid, (url, certificate)
                    flags = [f"--cert={certificate}", f"--key={own_key}"]
                    flags += [] if is_valid else ["--command-timeout=500ms"]
                    run(*move.etcdctl_command(url, *flags, "put", "a", "1"), succeeds=is_valid)


def localhost_stands_for_both_of_its_addresses(server, etcd):
    hosts, port = new_directory() / "hosts", free_port()
    hosts.write_text("127.0.0.1 localhost\n::1 localhost\n")
    with_hosts = ["unshare", "-rm", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    with Move(server, etcd, public=[f"http://localhost:{port}"]) as move:
        plain_command = move.relay_command
        move.relay_command = lambda n: with_hosts + plain_command(n)
        for member in primaries(move):
            for host in "127.0.0.1", "[::1]":
                equal(cluster_id(f"http://{host}:{port}"), cluster_id(member.url))


def one_relay_serves_http_and_https(server, etcd):
    secure, plain, private = free_url("https"), free_url(), {"from": free_url(), "to": free_url()}
    listen = {it: [f"--listen-client-urls={{url}},{url}"] for it, url in private.items()}
    flags = {"etcd_flags": listen["from"], "quorate_flags": listen["to"]}
    with Move(server, etcd, tls=True, public=[f"{secure},{plain}"], **flags) as move:
        plain_command = move.relay_command

        def with_both_urls(n):
            members = {"from": move.etcd.members[n], "to": move.quorate.members[n]}
            return plain_command(n, {it: f"{members[it].url},{private[it]}" for it in members})

        move.relay_command = with_both_urls
        for member in primaries(move):
            expected = cluster_id(member.url, tls=move.tls)
            equal([cluster_id(secure, tls=move.tls), cluster_id(plain)], [expected] * 2)


CASES = [
    etcd3gw_gets_large_and_adjacent_events,
    an_ipv6_client_is_served,
    intermediate_cas_and_revocation_lists_apply,
    localhost_stands_for_both_of_its_addresses,
    one_relay_serves_http_and_https,
]

#!/usr/bin/env python3
"""Serves DNS records from three members through CoreDNS. Needs coredns and dnspython."""

import json
import sys
from pathlib import Path

import dns.message
import dns.query
import dns.rcode

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    TIMEOUT,
    Cluster,
    Process,
    argument_parser,
    b64,
    equal,
    eventually,
    free_port,
    new_directory,
    run_cases,
)

ZONE = "/skydns/test/example"


def register(cluster, name, lease=0, **record):
    cluster.call("kv/put", key=b64(f"{ZONE}/{name}"), value=b64(json.dumps(record)), lease=lease)


def resolve(port, name, kind="A"):
    """Returns the sorted records, or the response code if there are none."""
    query = dns.message.make_query(f"{name}.example.test", kind)
    response = dns.query.tcp(query, "127.0.0.1", TIMEOUT, port)
    records = sorted(str(record) for group in response.answer for record in group)
    return records or dns.rcode.to_text(response.rcode())


def records(cluster, port):
    register(cluster, "web/a", host="192.0.2.1", port=80)
    register(cluster, "web/b", host="192.0.2.2", port=81)
    register(cluster, "note", text="hello")
    equal(resolve(port, "web"), ["192.0.2.1", "192.0.2.2"])
    equal(resolve(port, "a.web"), ["192.0.2.1"])
    equal(resolve(port, "b.any"), ["192.0.2.2"])
    equal(resolve(port, "b.web", "SRV"), ["10 100 81 b.web.example.test."])
    equal(resolve(port, "note", "TXT"), ['"hello"'])
    cluster.call("kv/deleterange", key=b64(f"{ZONE}/web/b"))
    equal(resolve(port, "b.web"), "NXDOMAIN")


def leased_record(cluster, port):
    lease = cluster.call("lease/grant", TTL=600)["ID"]
    register(cluster, "leased", lease, host="192.0.2.3")
    equal(resolve(port, "leased"), ["192.0.2.3"])
    cluster.call("lease/revoke", ID=lease)
    equal(resolve(port, "leased"), "NXDOMAIN")


def record_written_through_v2(cluster, port):
    """etcd fails this case, because its APIs have separate keys."""
    cluster.members[0].send("PUT", f"/v2/keys{ZONE}/old", 'value={"host":"192.0.2.4"}').ok()
    equal(resolve(port, "old"), ["192.0.2.4"])


def many_queries(_cluster, port):
    """Each call's deadline enters the HPACK table, so the client must send its authority again."""
    for _ in range(400):
        equal(resolve(port, "web"), ["192.0.2.1"])


def killed_leader(cluster, port):
    cluster.leader().stop()
    eventually("an answer", lambda: resolve(port, "web") == ["192.0.2.1"])


def main():
    with Cluster(argument_parser(__doc__).parse_args().server) as cluster:
        port, corefile = free_port(), new_directory() / "Corefile"
        corefile.write_text(f"""example.test:{port} {{
            bind 127.0.0.1
            errors
            etcd {{
                endpoint {cluster.endpoints.replace(",", " ")}
            }}
        }}""")
        with Process("coredns", "-conf", corefile):
            eventually("CoreDNS", lambda: resolve(port, "web") == "NXDOMAIN")
            cases = [records, leased_record, record_written_through_v2, many_queries, killed_leader]
            run_cases("CoreDNS", cases, cluster, port)


if __name__ == "__main__":
    main()

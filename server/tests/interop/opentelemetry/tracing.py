#!/usr/bin/env python3
"""Sends spans to the collector of PyPI's oteltest, and compares them with etcd's.

Needs etcd 3.5 on PATH.
"""

import logging
import re
import secrets
import signal
import socket
import sys
from pathlib import Path

import grpc
from oteltest.sink import GrpcSink
from oteltest.sink.handler import RequestHandler

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Member, argument_parser, b64, equal, eventually, free_port, run, run_cases

KEY = b"\x0a\x0b/secret-key"
CALLS = [
    ("etcdserverpb.KV/Put", KEY + b"\x12\x0csecret-value"),
    ("etcdserverpb.KV/Range", KEY),
    ("etcdserverpb.KV/Txn", b""),
    ("etcdserverpb.KV/DeleteRange", KEY),
    ("etcdserverpb.Lease/LeaseGrant", b"\x08\x3c"),
    ("etcdserverpb.Cluster/MemberList", b""),
    ("etcdserverpb.Maintenance/Status", b""),
    # These fail.
    ("etcdserverpb.KV/Put", b""),
    ("etcdserverpb.Lease/LeaseRevoke", b"\x08\x01"),
    ("etcdserverpb.Auth/UserGet", b"\x0a\x0bsecret-user"),
]


class Collector(RequestHandler):
    def __init__(self):
        self.port, self.spans = free_port(), []
        self.sink = GrpcSink(self, logging.getLogger(), port=self.port)
        self.sink.start()

    def handle_trace(self, request, _headers):
        for resource in request.resource_spans:
            self.resource = attributes(resource.resource)
            self.spans += [span for scope in resource.scope_spans for span in scope.spans]

    def handle_logs(self, *_):
        raise AssertionError("only traces are exported")

    handle_metrics = handle_logs


def attributes(message):
    return {it.key: it.value.ListFields()[0][1] for it in message.attributes}


def traced_member(server, port, *flags):
    prefix = "--experimental-distributed-tracing"
    flags = [f"{prefix}-address=127.0.0.1:{port}", f"{prefix}-instance-id=one", *flags]
    member = Member(server, "default", None, "--experimental-enable-distributed-tracing", *flags)
    member.wait_ready()
    return member


def channel_to(member):
    return grpc.insecure_channel(member.url.removeprefix("http://"))


def parent(number, is_sampled=True):
    return [("traceparent", f"00-{number:032x}-{number + 100:016x}-0{is_sampled:d}")]


def summaries_of_calls(server):
    collector = Collector()
    with traced_member(server, collector.port) as member, channel_to(member) as channel:
        for number, (method, request) in enumerate(CALLS, 1):
            for metadata in [[], [("traceparent", "00-x")], parent(99, False), parent(number)]:
                channel.unary_unary(f"/{method}").future(request, metadata=metadata).exception()
        eventually("the spans", lambda: len(collector.spans) >= len(CALLS))
        member.stop(signal.SIGTERM)
    return sorted(
        (
            span.trace_id,
            span.parent_span_id,
            span.name,
            span.kind,
            span.status.code,
            {key: it for key, it in attributes(span).items() if key.startswith("rpc.")},
            [collector.resource[key] for key in ["service.name", "service.instance.id"]],
        )
        for span in collector.spans
    )


def names_parents_and_codes_equal_etcds(server):
    for ours, theirs in zip(summaries_of_calls(server), summaries_of_calls("etcd"), strict=True):
        equal(ours, theirs)


def each_request_has_one_span_without_secrets(server):
    collector = Collector()
    with traced_member(server, collector.port, "--log-slow-requests=1ns") as member:
        member.send("PUT", "/v2/keys/secret-key", "value=secret", headers=dict(parent(1))).ok()
        member.send("POST", "/v3/kv/put", {"key": b64("secret")}, headers=dict(parent(2))).ok()
        member.send("GET", "/v2/auth/users/secret-user", headers=dict(parent(3)))
        member.send("GET", "/health", headers=dict(parent(99))).ok()
        channel = channel_to(member)
        create = iter([bytes([0x0A, len(KEY)]) + KEY])
        watch = channel.stream_stream("/etcdserverpb.Watch/Watch")(create, metadata=parent(4))
        next(watch)
        watch.cancel()
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        assert put.future(secrets.token_bytes(3 << 20), metadata=parent(5)).exception()
        equal(member.stop(signal.SIGTERM), 0)
        assert re.search(f"secret-key.*trace_id...{1:032x}", member.output()), member.tail()
    spans = sorted(collector.spans, key=lambda it: it.trace_id)
    equal(
        [(it.name, attributes(it).get("rpc.response.status_code")) for it in spans],
        [
            ("PUT /v2/keys", None),
            ("etcdserverpb.KV/Put", "OK"),
            ("GET /v2/auth", None),
            ("etcdserverpb.Watch/Watch", "CANCELLED"),
            ("etcdserverpb.KV/Put", "RESOURCE_EXHAUSTED"),
        ],
    )
    assert "secret" not in str(spans), spans
    assert {"quorate.disk_ms", "quorate.revision"} <= attributes(spans[1]).keys(), spans[1]


def a_hung_collector_only_loses_spans(server):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        rate = "--distributed-tracing-sampling-rate=1000000"
        with traced_member(server, hung.getsockname()[1], rate) as member:
            load = ["bench", "get", "--api=v3", "--keys=10", "--requests=10000"]
            run(f"{server}ctl", f"--endpoints={member.url}", *load)
            metrics = member.send("GET", "/metrics").text
            dropped = int(re.search(r"(?m)^quorate_trace_spans_dropped_total (\d+)", metrics)[1])
            assert dropped >= 10_000 - 2048 - 256, dropped
            member.send("GET", "/readyz").ok()
            member.expect("cannot export spans")
            equal(member.stop(signal.SIGTERM), 0)


def an_unusable_flag_only_turns_tracing_off(server):
    collector = Collector()
    for flag in [
        "--enable-distributed-tracing=maybe",
        "--distributed-tracing-address=a b",
        "--distributed-tracing-sampling-rate=-1",
    ]:
        with traced_member(server, collector.port, flag) as member:
            member.send("GET", "/v2/keys/", headers=dict(parent(1))).ok()
            equal(member.stop(signal.SIGTERM), 0)
            assert "tracing is off" in member.output(), member.tail()
    equal(collector.spans, [])


if __name__ == "__main__":
    cases = [
        names_parents_and_codes_equal_etcds,
        each_request_has_one_span_without_secrets,
        a_hung_collector_only_loses_spans,
        an_unusable_flag_only_turns_tracing_off,
    ]
    run_cases("tracing", cases, argument_parser(__doc__).parse_args().server)

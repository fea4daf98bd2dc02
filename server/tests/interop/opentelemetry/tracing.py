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
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from oteltest.sink import GrpcSink
from oteltest.sink.handler import RequestHandler

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Member,
    argument_parser,
    b64,
    equal,
    eventually,
    free_port,
    new_directory,
    run,
    run_cases,
)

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


class ScriptedCollector(grpc.GenericRpcHandler):
    """Fails its first exports with `errors`, each a code and the seconds of a RetryInfo."""

    def __init__(self, errors=(), credentials=None):
        self.errors, self.times, self.batches, self.port = list(errors), [], [], free_port()
        self.server = grpc.server(ThreadPoolExecutor(1), handlers=[self])
        credentials = credentials or grpc.insecure_server_credentials()
        self.server.add_secure_port(f"127.0.0.1:{self.port}", credentials)
        self.server.start()

    def service(self, _):
        parse = ExportTraceServiceRequest.FromString
        return grpc.unary_unary_rpc_method_handler(self.export, parse)

    def export(self, request, context):
        self.times.append(time.monotonic())
        self.headers = dict(context.invocation_metadata())
        if self.errors:
            code, seconds = self.errors.pop(0)
            if seconds:
                kind = field(1, b"type.googleapis.com/google.rpc.RetryInfo")
                details = field(3, kind + field(2, field(1, bytes([8, seconds]))))
                context.set_trailing_metadata([("grpc-status-details-bin", details)])
            context.abort(grpc.StatusCode[code], f"refused {self.headers}")
        [spans] = request.resource_spans
        self.resource = attributes(spans.resource)
        self.batches.append(sum(len(scope.spans) for scope in spans.scope_spans))
        return b""


def field(number, data):
    return bytes([number << 3 | 2, len(data)]) + data


def attributes(message):
    return {it.key: it.value.ListFields()[0][1] for it in message.attributes}


def traced_member(server, port, *flags, **variables):
    prefix = "--experimental-distributed-tracing"
    flags = [f"{prefix}-address=127.0.0.1:{port}", f"{prefix}-instance-id=one", *flags]
    flags.insert(0, "--experimental-enable-distributed-tracing")
    env = ["env", *(f"OTEL_{name}={value}" for name, value in variables.items())]
    member = Member(server, "default", None, *flags, prefix=env)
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


def an_unusable_variable_only_turns_tracing_off(server):
    collector = Collector()
    with traced_member(server, collector.port, EXPORTER_OTLP_CLIENT_KEY="/dev/null") as member:
        member.expect("tracing is off")
    equal(collector.spans, [])


def make_spans(member, count):
    with channel_to(member) as channel:
        for number in range(count):
            channel.unary_unary("/etcdserverpb.KV/Range")(KEY, metadata=parent(number + 1))
            time.sleep(0.02)


def variables_and_batches_work_as_in_etcd(server):
    folder = new_directory() / "cluster"
    run(f"{server}ctl", "init", folder, "a=127.0.0.1")
    key, cert, ca = (folder / "a" / it for it in ["server.key", "server.crt", "client-ca.crt"])
    variables = {
        "EXPORTER_OTLP_CERTIFICATE": ca,
        "EXPORTER_OTLP_HEADERS": "replaced=yes",
        "EXPORTER_OTLP_TRACES_HEADERS": "Authorization=Basic%20a+b==, x-bin = raw",
        "RESOURCE_ATTRIBUTES": "site=a%2Cb, service.name=overridden",
    }
    for program in [server, "etcd"]:
        tls = grpc.ssl_server_credentials([(key.read_bytes(), cert.read_bytes())])
        collector = ScriptedCollector(credentials=tls)
        with traced_member(program, collector.port, **variables) as member:
            started = time.monotonic()
            make_spans(member, 50)
            eventually("the spans", lambda it=collector: sum(it.batches) == 50)
            assert len(collector.batches) <= (time.monotonic() - started) / 5 + 1
        collector.headers.pop("user-agent", None)
        equal(collector.headers, {"authorization": "Basic a+b==", "x-bin": b"raw"})
        equal([collector.resource[it] for it in ["site", "service.name"]], ["a,b", "etcd"])


def only_temporary_errors_are_retried_and_no_header_is_logged(server):
    final = [("UNAUTHENTICATED", 0), ("RESOURCE_EXHAUSTED", 0)]
    collector = ScriptedCollector([*final, ("RESOURCE_EXHAUSTED", 3), ("UNAVAILABLE", 0)])
    variables = {
        "EXPORTER_OTLP_HEADERS": "authorization=Bearer hunter2",
        "EXPORTER_OTLP_TRACES_HEADERS": "hunter2",
        "BSP_MAX_EXPORT_BATCH_SIZE": 1,
        "TRACES_SAMPLER": "always_on",
    }
    with traced_member(server, collector.port, "--log-level=debug", **variables) as member:
        make_spans(member, 3)
        eventually("the last span", lambda: collector.batches == [1])
        assert "quorate_trace_spans_dropped_total 2\n" in member.send("GET", "/metrics").text
        for warning in ["ignoring OTEL_EXPORTER_OTLP_TRACES_HEADERS", "SAMPLER", "refused"]:
            member.expect(warning)
        assert "hunter2" not in member.output() + member.send("GET", "/debug/vars").text
    assert collector.times[3] - collector.times[2] >= 3, collector.times


if __name__ == "__main__":
    cases = [
        names_parents_and_codes_equal_etcds,
        each_request_has_one_span_without_secrets,
        variables_and_batches_work_as_in_etcd,
        only_temporary_errors_are_retried_and_no_header_is_logged,
        a_hung_collector_only_loses_spans,
        an_unusable_variable_only_turns_tracing_off,
    ]
    run_cases("tracing", cases, argument_parser(__doc__).parse_args().server)

#!/usr/bin/env python3
"""Tests HTTP/3 with an independent client: http3.py QUORATE_BINARY. Needs aioquic from PyPI."""

import asyncio
import base64
import json
import os
import sys
import time
from pathlib import Path

from aioquic.asyncio import QuicConnectionProtocol, connect
from aioquic.h3.connection import H3_ALPN, ErrorCode, H3Connection
from aioquic.h3.events import HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ConnectionTerminated, StreamReset

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Member, free_url, new_directory

CONCURRENT = 1000


class Response:
    def __init__(self, stream):
        self.stream = stream
        self.headers = {}
        self.started = asyncio.Event()
        self.body = asyncio.StreamReader()

    def fail(self, event):
        self.body.set_exception(ConnectionError(event))
        self.started.set()

    async def result(self):
        body = await self.body.read()
        return int(self.headers[b":status"]), json.loads(body or "null")

    async def event(self):
        return json.loads(await self.body.readline())["node"]["value"]


class Client(QuicConnectionProtocol):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.http = H3Connection(self._quic)
        self.pending = {}

    def quic_event_received(self, event):
        if isinstance(event, StreamReset) and event.stream_id in self.pending:
            self.pending.pop(event.stream_id).fail(event)
        if isinstance(event, ConnectionTerminated):
            for response in self.pending.values():
                response.fail(event)
        for part in self.http.handle_event(event):
            response = self.pending.get(part.stream_id)
            if response is None:  # The stream was reset.
                continue
            if isinstance(part, HeadersReceived):
                response.headers.update(part.headers)
                response.started.set()
            else:
                response.body.feed_data(part.data)
            if part.stream_ended:
                self.pending.pop(part.stream_id).body.feed_eof()

    def send(self, method, path, body=""):
        stream = self._quic.get_next_available_stream_id()
        headers = {":method": method, ":scheme": "https", ":authority": "127.0.0.1", ":path": path}
        headers["content-type"] = "application/x-www-form-urlencoded"
        self.http.send_headers(stream, [(k.encode(), v.encode()) for k, v in headers.items()])
        self.http.send_data(stream, body.encode(), end_stream=True)
        self._transmit_soon()
        self.pending[stream] = Response(stream)
        return self.pending[stream]

    async def call(self, method, path, body="", status=200):
        actual, document = await self.send(method, path, body).result()
        assert actual == status, (method, path, actual, document)
        return document

    async def watch(self, query, count):
        responses = [self.send("GET", f"/v2/keys/a?wait=true{query}") for _ in range(count)]
        for response in responses:
            await response.started.wait()
        return responses

    def cancel(self, response):
        self._quic.stop_stream(response.stream, ErrorCode.H3_REQUEST_CANCELLED)
        self.transmit()

    async def until_watchers(self, count):
        deadline = time.monotonic() + 45
        while (actual := (await self.call("GET", "/v2/stats/store"))["watchers"]) != count:
            assert time.monotonic() < deadline, f"{actual} watchers instead of {count}"
            await asyncio.sleep(0.1)


def dial(port, certificate, **options):
    configuration = QuicConfiguration(alpn_protocols=H3_ALPN, cafile=certificate)
    return connect(
        "127.0.0.1", int(port), configuration=configuration, create_protocol=Client, **options
    )


async def put_get_and_compare_and_swap(client):
    await client.call("PUT", "/v2/keys/a", "value=1", 201)
    await client.call("PUT", "/v2/keys/a?prevValue=1", "value=2")
    assert (await client.call("PUT", "/v2/keys/a?prevValue=1", "value=3", 412))["errorCode"] == 101
    assert (await client.call("GET", "/v2/keys/a"))["node"]["value"] == "2"


async def head(client):
    for path, status in [("/v2/keys/a", 200), ("/v2/keys/missing", 404), ("/ui/", 200)]:
        assert await client.call("HEAD", path, status=status) is None


async def v3_gateway(client):
    request = json.dumps({"key": base64.b64encode(b"/a").decode()})
    (pair,) = (await client.call("POST", "/v3/kv/range", request))["kvs"]
    assert base64.b64decode(pair["value"]) == b"2"


async def stream_and_cancel(client):
    (stream,) = await client.watch("&stream=true", 1)
    for value in "xyz":
        await client.call("PUT", "/v2/keys/a", f"value={value}")
        assert await stream.event() == value
    client.cancel(stream)
    await client.until_watchers(0)


async def concurrent_long_polls(client):
    polls = await client.watch("", CONCURRENT)
    await client.until_watchers(CONCURRENT)
    await client.call("PUT", "/v2/keys/a", "value=wake")
    for poll in polls:
        status, event = await poll.result()
        assert (status, event["node"]["value"]) == (200, "wake")


async def concurrent_puts(client):
    expected = {f"/many/{n}": str(n) for n in range(CONCURRENT)}
    await asyncio.gather(
        *(client.call("PUT", f"/v2/keys{k}", f"value={v}", 201) for k, v in expected.items())
    )
    nodes = (await client.call("GET", "/v2/keys/many"))["node"]["nodes"]
    assert {node["key"]: node["value"] for node in nodes} == expected


async def hold_watches(port, certificate):
    async with dial(port, certificate) as client:
        await client.watch("", 25)
        await client.watch("&stream=true", 25)
        await asyncio.sleep(120)


async def check(port, certificate):
    tickets = []
    async with dial(port, certificate, session_ticket_handler=tickets.append) as client:
        for step in (
            put_get_and_compare_and_swap,
            head,
            v3_gateway,
            stream_and_cancel,
            concurrent_long_polls,
            concurrent_puts,
        ):
            await step(client)
            print("ok", step.__name__, flush=True)
        assert tickets and not any(ticket.max_early_data_size for ticket in tickets)
        print("ok no 0-RTT")

        (survivor,) = await client.watch("", 1)
        victim = await asyncio.create_subprocess_exec(
            *(sys.executable, __file__, "--hold-watches", port, certificate),
            # A killed script cannot remove its temporary directory.
            env=os.environ | {"TMPDIR": str(new_directory())},
        )
        try:
            await client.until_watchers(51)
        finally:
            victim.kill()
            await victim.wait()
        killed = time.monotonic()
        await client.until_watchers(1)
        await client.call("PUT", "/v2/keys/a", "value=last")
        assert await survivor.event() == "last"
        print(f"ok a killed client's watches ended after {time.monotonic() - killed:.0f} s")


def main(binary):
    with Member(binary, "default", None, "--http3", "--auto-tls", url=free_url("https")) as member:
        member.until("the listener", lambda: "serving clients" in member.output())
        certificate = f"{member.data_dir}/fixtures/client/cert.pem"
        asyncio.run(asyncio.wait_for(check(member.url.rpartition(":")[2], certificate), 180))
    assert "panicked" not in member.output(), member.output()


if __name__ == "__main__":
    if sys.argv[1] == "--hold-watches":
        asyncio.run(hold_watches(*sys.argv[2:]))
    else:
        main(sys.argv[1])

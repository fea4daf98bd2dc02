"""The clients for `libraries`. Run as `calls.py LIBRARY CASE PORT`; each needs only its library."""

import asyncio
import socket
import sys

LIBRARY, CASE, PORT = sys.argv[1], sys.argv[2], int(sys.argv[3])
PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    if isinstance(value, int):
        return bytes([number << 3]) + varint(value)
    return bytes([number << 3 | 2]) + varint(len(value)) + value


def put(size):
    return field(1, b"key") + field(2, b"v" * size)


class Grpcio:
    def __init__(self):
        import grpc

        retries = ("grpc.enable_retries", int(LIBRARY == "grpcio"))
        options = [retries, ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.aio.insecure_channel(f"127.0.0.1:{PORT}", options)

    async def call(self, method, request):
        return await self.channel.unary_unary(method)(request)

    async def open(self, method, request):
        """Returns a function that reads the stream's next message."""
        stream = self.channel.stream_stream(method)()
        await stream.write(request)
        assert await stream.read()
        return stream.read


class Grpclib:
    __content_subtype__ = "proto"

    def __init__(self):
        from grpclib import client

        self.methods, self.channel = client, client.Channel("127.0.0.1", PORT, codec=self)

    def encode(self, message, _):
        return message

    decode = encode

    async def call(self, method, request):
        return await self.methods.UnaryUnaryMethod(self.channel, method, bytes, bytes)(request)

    async def open(self, method, request):
        stream = self.methods.StreamStreamMethod(self.channel, method, bytes, bytes).open()
        await stream.__aenter__()
        await stream.send_message(request)
        assert await stream.recv_message()
        return stream.recv_message


class Unqueued:
    """Like Erlang's gun, it fails a call beyond the announced limit."""

    def __init__(self):
        from h2.connection import H2Connection

        self.h2, self.socket = H2Connection(), socket.create_connection(("127.0.0.1", PORT))
        self.h2.initiate_connection()
        self.put_all(1, 1)

    def put_all(self, count, size):
        """Returns the number of flights in which the bodies were sent."""
        head = {":method": "POST", ":scheme": "http", ":authority": "127.0.0.1", ":path": PUT}
        bodies, flights = {}, 0
        for _ in range(count):
            stream = self.h2.get_next_available_stream_id()
            self.h2.send_headers(stream, [*head.items(), ("content-type", "application/grpc")])
            bodies[stream] = len(put(size)).to_bytes(5, "big") + put(size)
        while count:
            flights += self.send(bodies)
            received = self.socket.recv(1 << 20)
            assert received, "disconnected"
            for event in self.h2.receive_data(received):
                status = dict(getattr(event, "headers", [])).get(b"grpc-status")
                assert status in (None, b"0"), event
                count -= status is not None
        return flights

    def send(self, bodies):
        has_sent = False
        for stream, body in bodies.items():
            while body and (room := min(self.h2.local_flow_control_window(stream), 16384)) > 0:
                self.h2.send_data(stream, body[:room], end_stream=len(body) <= room)
                body, has_sent = body[room:], True
            bodies[stream] = body
        self.socket.sendall(self.h2.data_to_send())
        return has_sent


async def watches(client, count=200):
    create = field(1, field(1, b"key"))
    opening = (client.open("/etcdserverpb.Watch/Watch", create) for _ in range(count))
    readers = await asyncio.gather(*opening)
    await client.call(PUT, field(1, b"other") + field(2, b"v" * 300_000))
    await client.call(PUT, put(1))
    assert all(await asyncio.gather(*(read() for read in readers)))


async def few_watches(client):
    await watches(client, 50)


async def grant(client, lease):
    await client.call("/etcdserverpb.Lease/LeaseGrant", field(1, 600) + field(2, lease))


async def locks(client):
    async def contend(lease):
        await grant(client, lease)
        await client.call("/v3lockpb.Lock/Lock", field(1, b"lock") + field(2, lease))
        await client.call("/v3lockpb.Lock/Unlock", field(1, b"lock/%x" % lease))

    await asyncio.gather(*map(contend, range(1, 301)))


async def paused_commits(client):
    await grant(client, 1)
    _keepalives = await client.open("/etcdserverpb.Lease/LeaseKeepAlive", field(1, 1))
    print("ready", flush=True)
    await asyncio.to_thread(input)
    puts = [asyncio.create_task(client.call(PUT, put(100))) for _ in range(300)]
    await asyncio.sleep(0.2)
    await client.call("/etcdserverpb.Maintenance/Status", b"")
    await client.call(RANGE, field(1, b"key") + field(7, 1))
    assert not any(it.done() for it in puts), "the reads have waited for the puts"
    print("served", flush=True)
    await asyncio.gather(*puts)


async def values(client):
    calls = [(PUT, put(40_000)), (RANGE, field(1, b"key"))] * 400
    await asyncio.gather(*(client.call(*it) for it in calls))


async def large_values(client):
    """In the smallest budget, these exceed their windows, and cannot all have memory at once."""
    clients = [type(client)() for _ in range(6)]
    await asyncio.gather(*(it.call(PUT, put(100_000)) for it in clients * 130))


async def interleaved_values(client):
    """The proxy interleaves these, and their copies exceed the smallest budget."""
    for count, size in [(11, 1_000_000), (100, 1_000_000), (40, 1_400_000)]:
        await asyncio.gather(*(client.call(PUT, put(size)) for _ in range(count)))


async def many_connections(client):
    clients = [type(client)() for _ in range(20)]
    await asyncio.gather(*(it.call(PUT, put(2_000)) for it in clients * 1_000))


async def puts(client):
    client.put_all(200, 100)


async def round_trips(client):
    flights = [client.put_all(1, size) for size in [250_000, 1_000_000, 1_500_000]]
    assert flights == [1, 2, 2], flights


async def main():
    await globals()[CASE]({"grpclib": Grpclib, "unqueued": Unqueued}.get(LIBRARY, Grpcio)())


asyncio.run(main())

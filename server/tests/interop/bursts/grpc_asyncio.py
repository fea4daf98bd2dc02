"""A burst from gRPC's C core, through asyncio. See `run`."""

import asyncio
import collections
import sys

import grpc
from etcd3 import etcdrpc as rpc

URL, KIND, COUNT, BYTES = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
HOLDER, WAITER, KEPT = 1, 2, 3


def first_field(text):
    """python-etcd3 has no messages for the Lock service."""
    return bytes([0x0A, len(text)]) + text.encode()


async def all_of(calls):
    results = await asyncio.gather(*calls, return_exceptions=True)
    errors = [it for it in results if isinstance(it, BaseException)]
    texts = (f"{it.code()} {it.details()}" if hasattr(it, "code") else repr(it) for it in errors)
    assert not errors, collections.Counter(texts).most_common(3)
    return results


async def open_watch(channel, key):
    stream = rpc.WatchStub(channel).Watch()
    await stream.write(rpc.WatchRequest(create_request={"key": key}))
    response = await stream.read()
    assert response.created and not response.canceled, response
    return stream


async def keep_alive(stream, is_done):
    """Renews once more after `is_done` is set."""
    while True:
        is_last = is_done.is_set()
        await stream.write(rpc.LeaseKeepAliveRequest(ID=KEPT))
        assert (await stream.read()).TTL > 0, "the lease expired"
        if is_last:
            return
        await asyncio.sleep(1)


async def streams(channel):
    lock, unlock = (channel.unary_unary(f"/v3lockpb.Lock/{it}") for it in ["Lock", "Unlock"])
    names = [f"lock{number}" for number in range(COUNT // 10)]
    await all_of(lock(first_field(name) + bytes([0x10, HOLDER])) for name in names)
    waiting = [lock(first_field(name) + bytes([0x10, WAITER])) for name in names]
    watches = await all_of(open_watch(channel, b"idle") for _ in range(COUNT))
    await rpc.KVStub(channel).Put(rpc.PutRequest(key=b"key"))
    await all_of(unlock(first_field(f"{name}/{HOLDER}")) for name in names)
    await all_of(waiting)
    assert not any(watch.done() for watch in watches), "a watch ended"


async def main():
    channel = grpc.aio.insecure_channel(URL.removeprefix("http://"))
    keys, leases, is_done = rpc.KVStub(channel), rpc.LeaseStub(channel), asyncio.Event()
    put = rpc.PutRequest(key=b"key", value=b"v" * BYTES)
    await keys.Put(put)
    for lease, ttl in [(HOLDER, 3600), (WAITER, 3600), (KEPT, 30)]:
        await leases.LeaseGrant(rpc.LeaseGrantRequest(ID=lease, TTL=ttl))
    renewals = asyncio.create_task(keep_alive(leases.LeaseKeepAlive(), is_done))
    watch = await open_watch(channel, b"watched")
    print("ready", flush=True)
    await asyncio.to_thread(input)

    async def get():
        response = await keys.Range(rpc.RangeRequest(key=b"key"))
        assert len(response.kvs[0].value) == BYTES

    if KIND == "streams":
        await streams(channel)
    else:
        await all_of(keys.Put(put) if KIND == "put" else get() for _ in range(COUNT))
    await keys.Put(rpc.PutRequest(key=b"watched"))
    assert (await watch.read()).events, "the watch got no event"
    is_done.set()
    await renewals


asyncio.run(main())

"""Retries, watches, service discovery, a lock, an election and a queue for python-etcd3.

They stay correct when a member fails. docs/clients.md states their guarantees and limits.

Copy this file into your program. `connect` reads ETCDCTL_ENDPOINTS, and for TLS also
ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. The user must be able to read and write
/app/requests/.
"""

# The libraries have no type annotations.
# mypy: disable-error-code="import-not-found, import-untyped"

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar
from urllib.parse import urlsplit

import grpc
from etcd3 import Etcd3Client as Client
from etcd3 import etcdrpc, transactions, utils
from etcd3.exceptions import ConnectionFailedError, ConnectionTimeoutError

T = TypeVar("T")


def resolve(endpoints: list[str]) -> str:
    """Returns a gRPC target with the addresses of the endpoints that resolve."""
    found = []
    for url in (urlsplit(f"//{endpoint}") for endpoint in endpoints):
        with suppress(socket.gaierror):
            found += socket.getaddrinfo(url.hostname, url.port, type=socket.SOCK_STREAM)
    if not found:
        raise ConnectionError(f"cannot resolve any of {endpoints}")
    if ipv4 := [f"{it[0]}:{it[1]!s}" for family, *_, it in found if family == socket.AF_INET]:
        return "ipv4:" + ",".join(ipv4)
    return "ipv6:" + ",".join(f"[{it[0]}]:{it[1]!s}" for *_, it in found)


def connect(server_name: str = "localhost") -> Client:
    endpoints = [url.split("//")[-1] for url in os.environ["ETCDCTL_ENDPOINTS"].split(",")]
    options: list[tuple[str, int | str]] = [
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 3_000),
        ("grpc.http2.ping_timeout_ms", 3_000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.max_receive_message_length", -1),
        ("grpc.use_local_subchannel_pool", 1),  # Otherwise clients share a connection.
    ]
    target = endpoints[0]
    if len(endpoints) > 1:
        target = resolve(endpoints)
        options.append(("grpc.ssl_target_name_override", server_name))
    host, port = target.rsplit(":", 1)
    ca, cert, key = (os.getenv(f"ETCDCTL_{name}") for name in ("CACERT", "CERT", "KEY"))
    return Client(
        host, port, ca_cert=ca, cert_cert=cert, cert_key=key, timeout=5, grpc_options=options
    )


def is_transient(error: grpc.RpcError) -> bool:
    return error.code() == grpc.StatusCode.UNAVAILABLE or "too many requests" in error.details()


def retry(attempt: Callable[[], T]) -> T:
    while True:
        try:
            with suppress(ConnectionFailedError, ConnectionTimeoutError):
                return attempt()
        except grpc.RpcError as error:
            if not is_transient(error):
                raise
        time.sleep(0.2)


def get_or_create(client: Client, key: str, create: Any) -> Any:
    """Applies `create` unless the key exists, and returns the key's value and metadata."""
    is_absent, get = transactions.Create(key) == 0, transactions.Get(key)
    _, responses = retry(lambda: client.transaction([is_absent], [create, get], [get]))
    return responses[-1][0]


# A burst waits here, where no attempt's timeout runs.
commit_slots = threading.Semaphore(16)


def commit(client: Client, conditions: list[Any], *ops: Any) -> bool:
    with commit_slots:
        lease = retry(lambda: client.lease(60))
        key = f"/app/requests/{lease.id:x}"
        applied = [transactions.Put(key, "applied", lease), *ops]
        refused = [transactions.Put(key, "refused", lease)]
        outcome, _ = get_or_create(client, key, transactions.Txn(conditions, applied, refused))
    return bool(outcome == b"applied")


def watch(client: Client, prefix: str, after: int) -> Iterator[Any]:
    """Yields lists of the changes after a revision. It ends after a compaction."""
    keys = {"key": prefix.encode(), "range_end": utils.increment_last_byte(prefix.encode())}
    stub = etcdrpc.WatchStub(client.channel)
    metadata = [("hasleader", "true"), *(client.metadata or [])]
    while True:
        request = etcdrpc.WatchRequest(create_request={**keys, "start_revision": after + 1})
        try:
            for response in stub.Watch(iter([request]), metadata=metadata):
                if response.canceled:
                    time.sleep(1)  # If the watch was refused, the caller polls.
                    return
                if response.events:
                    after = response.events[-1].kv.mod_revision
                    yield response.events
        except grpc.RpcError as error:
            if not is_transient(error):
                raise
        time.sleep(0.2)


def follow(client: Client, prefix: str) -> Iterator[dict[bytes, bytes]]:
    while True:
        listed = retry(lambda: client.get_prefix_response(prefix))
        values = {kv.key: kv.value for kv in listed.kvs}
        yield dict(values)
        for events in watch(client, prefix, listed.header.revision):
            for event in events:
                values[event.kv.key] = event.kv.value
                if event.type == event.DELETE:
                    del values[event.kv.key]
            yield dict(values)


class LeaseEnded(Exception):
    pass


@contextmanager
def with_lease(client: Client) -> Iterator[tuple[int, threading.Event]]:
    """Yields a lease that it renews, and an event that is set if the lease may have ended."""
    lease, ended = retry(lambda: client.lease(30)), threading.Event()

    def renew() -> None:
        while not ended.is_set():
            # The timer also fires while a renewal hangs.
            distrust = threading.Timer(24, ended.set)
            distrust.start()
            if ended.wait(2) or retry(lambda: ended.is_set() or lease.refresh()[0].TTL <= 0):
                ended.set()
            distrust.cancel()

    threading.Thread(target=renew, daemon=True).start()
    try:
        yield lease.id, ended
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.NOT_FOUND:
            raise
        raise LeaseEnded from error
    finally:
        ended.set()
        with suppress(grpc.RpcError, ConnectionFailedError, ConnectionTimeoutError):
            lease.revoke()


def register(client: Client, key: str, address: str) -> None:
    while True:
        with suppress(LeaseEnded), with_lease(client) as (lease, ended):
            commit(client, [], transactions.Put(key, address, lease))
            ended.wait()


def holds(key: str, token: int) -> list[Any]:
    return [transactions.Create(key) == token]


@contextmanager
def with_lock(client: Client, key: str, holder: str) -> Iterator[tuple[int, threading.Event]]:
    """Yields the token, and an event that is set if the lock may be lost."""
    with with_lease(client) as (lease, ended):
        while True:
            _, lock = get_or_create(client, key, transactions.Put(key, holder, lease))
            if lock.lease_id == lease:
                break
            next(watch(client, key, lock.response_header.revision), None)
        yield lock.create_revision, ended


def campaign(
    client: Client, key: str, name: str, lead: Callable[[int, threading.Event], None]
) -> None:
    while True:
        with suppress(LeaseEnded), with_lock(client, key, name) as (token, ended):
            lead(token, ended)


def enqueue(client: Client, queue: str, name: str, job: str) -> None:
    commit(client, [], transactions.Put(queue + name, job))


def apply_if(client: Client, conditions: list[Any], op: Any) -> bool:
    """Applies an operation that does no harm twice, and returns whether the conditions held."""
    return bool(retry(lambda: client.transaction(conditions, [op], []))[0])


def consume(client: Client, queue: str, guard: list[Any]) -> Iterator[bytes]:
    """Yields each job, and deletes it when the caller asks for the next. Ends if `guard` fails."""
    while True:
        jobs = retry(
            lambda: client.get_prefix_response(queue, sort_order="ascend", sort_target="create")
        )
        if not apply_if(client, guard, transactions.Get(queue)):
            return
        if jobs.kvs:
            job = jobs.kvs[0]
            yield job.value
            conditions = holds(job.key, job.create_revision) + guard
            apply_if(client, conditions, transactions.Delete(job.key))
        else:
            next(watch(client, queue, jobs.header.revision), None)

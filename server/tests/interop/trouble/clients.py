"""The Python clients, as `clients.py LIBRARY PASSWORD ENDPOINTS...`. See protocol.py."""

import contextlib
import importlib
import itertools
import json
import logging
import os
import sys
import threading
import time
import warnings
from urllib.parse import urlsplit

PERIOD, DEADLINE, TTL = 0.25, 7, 15
LIBRARY, PASSWORD, *ENDPOINTS = sys.argv[1:]


class Grpcio:
    """gRPC's C core with python-etcd3's stubs. Like etcd's C++ client, it renews on one stream."""

    def __init__(self, endpoints):
        grpc, self.rpc = importlib.import_module("grpc"), importlib.import_module("etcd3.etcdrpc")
        if not endpoints.startswith("unix:"):
            endpoints = "ipv4:" + endpoints.replace("http://", "")
        # Without this option, the instances would share their connections.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self.channel, self.token = grpc.insecure_channel(endpoints, options), []
        if PASSWORD:
            login = self.rpc.AuthenticateRequest(name="root", password=PASSWORD)
            # After a failure, the calls fail too, and report why.
            with contextlib.suppress(grpc.RpcError):
                self.token = [("token", self.rpc.AuthStub(self.channel).Authenticate(login).token)]

    def put(self):
        self.rpc.KVStub(self.channel).Put(self.rpc.PutRequest(key=b"written"), DEADLINE, self.token)

    def events(self, **fields):
        def requests():
            yield self.rpc.WatchRequest(create_request={"key": b"watched", **fields})
            threading.Event().wait()

        for response in self.rpc.WatchStub(self.channel).Watch(requests(), None, self.token):
            assert not response.canceled, response
            yield from (event.kv for event in response.events)

    def watch(self, on_event):
        for event in self.events():
            on_event(event.value.decode())

    def lease(self, on_renewal):
        leases = self.rpc.LeaseStub(self.channel)
        lease = leases.LeaseGrant(self.rpc.LeaseGrantRequest(TTL=TTL), None, self.token)
        requests = (self.rpc.LeaseKeepAliveRequest(ID=lease.ID) for _ in every(1))
        for response in leases.LeaseKeepAlive(requests, None, self.token):
            assert response.TTL > 0, "expired"
            on_renewal()


class SlowGrpcio(Grpcio):
    put = lease = None

    def watch(self, on_event):
        for event in self.events(range_end=b"watched0"):
            time.sleep(len(event.value) / 1e6)
            if event.key == b"watched":
                on_event(event.value.decode())


class Etcd3gw:
    """It takes one endpoint, and leaves logins and the timing of renewals to its user."""

    def __init__(self, endpoint):
        self.library, url = importlib.import_module("etcd3gw"), urlsplit(endpoint)
        self.client = self.library.client(url.hostname, url.port, timeout=DEADLINE, api_path="/v3/")
        if PASSWORD:
            login = {"name": "root", "password": PASSWORD}
            response = self.client.post(self.client.get_url("auth/authenticate"), json=login)
            self.client.session.headers["Authorization"] = response["token"]

    def put(self):
        self.client.put("written", "")

    def watch(self, on_event):
        has_started = threading.Event()

        def callback(event):
            has_started.set()
            on_event(event["kv"]["value"].decode())

        watcher = self.library.watch.Watcher(self.client, "watched", callback)
        has_started.wait()
        # The library does not report the end of a watch, but its thread exits.
        watcher._executor.shutdown()

    def lease(self, on_renewal):
        lease = self.client.lease(TTL)
        renewed = time.monotonic()
        for _ in every(1):
            assert time.monotonic() < renewed + TTL, "not renewed in time"
            with contextlib.suppress(self.library.exceptions.Etcd3Exception, OSError, KeyError):
                assert lease.refresh() > 0, "expired"
                renewed = time.monotonic()
                on_renewal()


class PythonEtcd:
    lease = None

    def __init__(self, endpoints):
        self.library = importlib.import_module("etcd")
        self.hosts = tuple((url.hostname, url.port) for url in map(urlsplit, endpoints.split(",")))

    def connect(self, **options):
        login = {"username": "root", "password": PASSWORD} if PASSWORD else {}
        return self.library.Client(self.hosts, allow_reconnect=True, **login, **options)

    def put(self):
        # Its failover is not thread-safe, so each call has a client of its own.
        self.connect(read_timeout=DEADLINE, use_proxies=True).write("/written", "")

    def watch(self, on_event):
        for event in self.connect().eternal_watch("/watched"):
            on_event(event.value)


class Kubernetes:
    """A user of kube-apiserver. Its endpoint is the URL of a namespace's ConfigMaps."""

    lease = None

    def __init__(self, url):
        self.url, self.session = url, importlib.import_module("requests").Session()
        self.session.headers["Authorization"] = "Bearer token"
        self.session.verify = self.session.trust_env = False

    def put(self):
        body = {"metadata": {"generateName": "written-"}}
        self.session.post(self.url, json=body, timeout=DEADLINE).raise_for_status()

    def watch(self, on_event):
        """Reads the watch cache, which is stale if kube-apiserver's own watch is dead."""
        query = {"watch": 1, "resourceVersion": 0, "fieldSelector": "metadata.name=watched"}
        # Kubernetes ends watches routinely, and all its clients open them again.
        for _ in every(1):
            for line in self.session.get(self.url, params=query, stream=True).iter_lines():
                if data := json.loads(line).get("object", {}).get("data"):
                    on_event(data["value"])


def every(seconds):
    for number in itertools.count():
        yield number
        time.sleep(seconds)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments).start()


def run_instance(instance, client):
    def say(*words):
        # A single write, so that the lines of different threads do not mix.
        os.write(1, (" ".join(" ".join(map(str, [instance, *words])).split()) + "\n").encode())

    def describe(error):
        return error.details() if hasattr(error, "details") else repr(error)

    def call(number):
        say("call", number)
        try:
            client.put()
            say("ok", number)
        except Exception as error:
            say("failed", number, describe(error))

    def follow(stream, success, end):
        try:
            stream(lambda *words: say(success, *words))
            say(end, "the stream ended")
        except Exception as error:
            say(end, describe(error))

    spawn(follow, client.watch, "event", "dead")
    if client.lease:
        spawn(follow, client.lease, "renewed", "lost")
    for number in every(PERIOD):
        if client.put:
            spawn(call, number)


if __name__ == "__main__":
    logging.disable()
    warnings.simplefilter("ignore")
    connect = {
        "grpcio": Grpcio,
        "slow-grpcio": SlowGrpcio,
        "etcd3gw": Etcd3gw,
        "python-etcd": PythonEtcd,
        "kubernetes": Kubernetes,
    }[LIBRARY]
    for instance, client in enumerate(list(map(connect, ENDPOINTS))):
        spawn(run_instance, instance, client)
    # Once the main thread has ended, Python starts no further threads.
    threading.Event().wait()

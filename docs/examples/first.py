"""Watches a key, takes a lock, writes the key, and prints the change. See docs/clients.md.

It reads ETCDCTL_ENDPOINTS, and for TLS also ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY.
"""

# The library has no type annotations.
# mypy: disable-error-code="import-not-found, import-untyped"

import os

import etcd3

host, port = os.environ["ETCDCTL_ENDPOINTS"].split(",")[0].split("//")[-1].rsplit(":", 1)
ca, cert, key = (os.getenv(f"ETCDCTL_{name}") for name in ("CACERT", "CERT", "KEY"))
client = etcd3.client(host, port, ca_cert=ca, cert_cert=cert, cert_key=key, timeout=30)
changes, cancel = client.watch("/app/greeting")
lock = client.lock("greeting")
lock.key = "/app/locks/greeting"  # The default lies outside /app/.
with lock:
    if not lock.is_acquired():
        raise TimeoutError("another client holds the lock")
    client.put("/app/greeting", "hello")
print(next(changes).value.decode())
cancel()

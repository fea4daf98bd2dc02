"""Commits a put, as `tls.py DIRECTORY ENDPOINT...`, with a certificate from `quoratectl init`."""

import signal
import sys

import recipes
from etcd3.transactions import Put

# A failed handshake would be retried forever.
signal.alarm(60)
directory, *endpoints = sys.argv[1:]
client = recipes.connect(
    *endpoints,
    server_name="localhost",
    ca_cert=f"{directory}/client-ca.crt",
    cert_cert=f"{directory}/client.crt",
    cert_key=f"{directory}/client.key",
)
print(recipes.commit(client, [], Put("/key", "value")))

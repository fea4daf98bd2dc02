"""Runs the kube-apiserver on PATH, and calls its REST API."""

import json
import ssl
from urllib.parse import urlencode

from launcher import TIMEOUT, Process, free_port, new_directory, open_stream, run


class ApiServer(Process):
    def __init__(self, cluster, *flags):
        self.cluster = cluster
        directory, port = new_directory(), free_port()
        self.url = f"https://127.0.0.1:{port}"
        run("openssl", "genrsa", "-out", directory / "key")
        (directory / "tokens").write_text("token,admin,admin,system:masters\n")
        super().__init__(
            "kube-apiserver",
            f"--etcd-servers={cluster.endpoints}",
            f"--cert-dir={directory}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-account-issuer=test",
            f"--service-account-key-file={directory}/key",
            f"--service-account-signing-key-file={directory}/key",
            f"--token-auth-file={directory}/tokens",
            *flags,
        )

        def is_ready():
            self.tls = ssl.create_default_context(cafile=directory / "apiserver.crt")
            return self.status("GET", "/readyz") == 200

        self.until("kube-apiserver", is_ready, 3 * TIMEOUT)

    def open(self, method, path, body=None, **query):
        """Returns the response, whatever its status."""
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer token", "Content-Type": media}
        url = f"{self.url}{path}?{urlencode(query)}"
        return open_stream(method, url, body, headers=headers, tls=self.tls)

    def status(self, *request, **query):
        with self.open(*request, **query) as response:
            response.read()
            return response.status

    def call(self, *request, **query):
        with self.open(*request, **query) as response:
            assert response.status < 300, (request[:2], response.status, response.read())
            return json.load(response)

    def watch(self, path, since, **query):
        """Opens a watch at once, and returns an iterator of (event type, object)."""
        response = self.open("GET", path, watch=1, resourceVersion=since, **query)
        assert response.status == 200, response.read()
        return ((event["type"], event["object"]) for event in map(json.loads, response))

    def config_maps(self, namespace):
        """Creates a namespace, and returns the path of its ConfigMaps."""
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        return f"/api/v1/namespaces/{namespace}/configmaps"


def config_map(name, value=0):
    return {"metadata": {"name": name}, "data": {"value": str(value)}}


def name_of(resource):
    return resource["metadata"]["name"]


def version_of(resource):
    return int(resource["metadata"]["resourceVersion"])

"""The HTTP/1.1 client. It uses no proxy, follows no redirect and does not retry."""

import base64
import http.client
import json
import ssl
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from .wait import TIMEOUT


def b64(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str

    def json(self) -> Any:
        return json.loads(self.text or "null")

    def ok(self) -> "Response":
        """Raises an OSError, which `eventually` retries, unless the request succeeded."""
        if self.status >= 300:
            raise OSError(f"HTTP status {self.status}: {self.text:.2000}")
        return self


def open_stream(
    method: str,
    url: str,
    body: str | dict[str, Any] | None = None,
    *,
    headers: dict[str, str] | None = None,
    user: str | None = None,
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
    timeout: float = TIMEOUT,
) -> http.client.HTTPResponse:
    """Sends a request, and returns once the response's headers arrive, whatever its status.

    A string `body` is sent as a form, and a dictionary as JSON. `user` is NAME:PASSWORD. With
    `tls`, the certificate must be valid for `server_name`, which defaults to the URL's host.
    """
    defaults = {"Connection": "close"}
    if isinstance(body, dict):
        body, defaults["Content-Type"] = json.dumps(body), "application/json"
    elif body:
        defaults["Content-Type"] = "application/x-www-form-urlencoded"
    if user:
        defaults["Authorization"] = f"Basic {b64(user)}"
    address = urlsplit(url).netloc
    connection = http.client.HTTPConnection(address, timeout=timeout)
    try:
        connection.connect()
        if tls:
            name = server_name or connection.host
            connection.sock = tls.wrap_socket(connection.sock, server_hostname=name)
        connection.request(method, url.partition(address)[2], body, defaults | (headers or {}))
        return connection.getresponse()
    except http.client.HTTPException as error:
        raise ConnectionError(error) from error
    finally:
        # The response has its own reference to the socket.
        if connection.sock:
            connection.sock.close()


def request(
    method: str, url: str, body: str | dict[str, Any] | None = None, **options: Any
) -> Response:
    """Like `open_stream`, but reads the whole response. A broken connection is an OSError."""
    with open_stream(method, url, body, **options) as response:
        try:
            return Response(response.status, response.headers, response.read().decode())
        except http.client.HTTPException as error:
            raise ConnectionError(error) from error

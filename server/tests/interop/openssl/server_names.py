#!/usr/bin/env python3
"""Checks with OpenSSL that a member ignores TLS server names that are not DNS names."""

import itertools
import socket
import ssl
import sys
from pathlib import Path
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Member, argument_parser, equal, free_url, new_directory, run, run_cases

NAMES = ("kv.test:2379", "kv.12", "[::1]:2379", "kv.test")
VERSIONS = (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)


def serve(server, pair, *flags):
    """Returns a member, and the port of its TLS listener."""
    secure = free_url("https")
    own = [f"--listen-client-urls={{url}},{secure}", f"--cert-file={pair[0]}"]
    member = Member(server, "default", None, *own, f"--key-file={pair[1]}", *flags)
    member.wait_healthy()
    return member, urlsplit(secure).port


def client(pair, version):
    context = ssl.create_default_context(cafile=pair[0])
    context.check_hostname = False
    context.maximum_version = version
    return context


def get_version(context, port, name, session=None):
    """Returns the TLS session, and whether it was resumed."""
    plain = socket.create_connection(("127.0.0.1", port), timeout=30)
    with context.wrap_socket(plain, server_hostname=name, session=session) as stream:
        stream.sendall(b"GET /version HTTP/1.1\r\nHost: kv\r\n\r\n")
        equal(stream.recv(12), b"HTTP/1.1 200")
        return stream.session, stream.session_reused


def resumption(server, pair):
    member, port = serve(server, pair)
    with member:
        for version, name in itertools.product(VERSIONS, NAMES):
            context = client(pair, version)
            session, _ = get_version(context, port, name)
            equal(get_version(context, port, name, session)[1], True)


def client_certificates(server, pair):
    member, port = serve(server, pair, "--client-cert-auth", f"--trusted-ca-file={pair[0]}")
    with member:
        for version, name in itertools.product(VERSIONS, NAMES):
            context = client(pair, version)
            try:
                get_version(context, port, name)
            except ssl.SSLError:
                context.load_cert_chain(*pair)
                get_version(context, port, name)
            else:
                raise AssertionError(f"{name} was served without a certificate")


def second_hello(server, pair):
    """The member does not support the first group, so it asks for another key share."""
    member, port = serve(server, pair)
    with member:
        for name in NAMES:
            line = f"s_client -msg -connect 127.0.0.1:{port} -groups X448:P-256 -servername {name}"
            messages = run("openssl", *line.split(), input="").stdout
            equal((messages.count(", ClientHello"), messages.count(", Finished")), (2, 2))


def main():
    server = argument_parser(__doc__).parse_args().server
    directory = new_directory()
    pair = (directory / "cert.pem", directory / "key.pem")
    line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kv -days 1"
    run("openssl", *line.split(), "-out", pair[0], "-keyout", pair[1])
    run_cases("server names", [resumption, client_certificates, second_hello], server, pair)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Presents generated certificate chains to quorate and to etcd 3.5, and compares the verdicts.

Each chain is tried as a client's, as a connecting peer's (over TCP, and over QUIC for quorate), and
as a server's, for which etcdctl and quoratectl decide. Needs etcd and etcdctl on PATH, and aioquic.
"""

import logging
import os
import random
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import cases
from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection

sys.path.append(str(Path(__file__).resolve().parents[3]))
from launcher import TIMEOUT, Member, argument_parser, free_port, free_url, new_directory

logging.getLogger("quic").setLevel(logging.ERROR)


def store(contents):
    path = new_directory() / "file.pem"
    path.write_bytes(contents)
    return path


def store_pair(chain):
    return store(b"".join(it.pem for it in chain.presented) + chain.presented[0].key_pem)


def store_trusted(chains):
    return store(b"".join(it.pem for chain in chains for it in chain.trusted))


def context(protocol, chain):
    tls = ssl.SSLContext(protocol)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.load_cert_chain(store_pair(chain))
    return tls


def admits_over_tcp(port, chain):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain:
        try:
            with context(ssl.PROTOCOL_TLS_CLIENT, chain).wrap_socket(plain) as stream:
                stream.sendall(b"GET /version HTTP/1.0\r\n\r\n")
                return b" 200 " in stream.recv(100)
        except (ssl.SSLError, ConnectionError):
            return False


def admits_over_quic(port, chain):
    """A server acknowledges a ping only after it has accepted the certificate."""
    leaf, *others = chain.presented
    configuration = QuicConfiguration(alpn_protocols=["quorate/1"], verify_mode=ssl.CERT_NONE)
    configuration.certificate, configuration.private_key = leaf.x509, leaf.key
    configuration.certificate_chain = [it.x509 for it in others]
    quic, address = QuicConnection(configuration=configuration), ("127.0.0.1", port)
    quic.connect(address, time.monotonic())
    verdict = None
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        while True:
            for datagram, _ in quic.datagrams_to_send(time.monotonic()):
                udp.sendto(datagram, address)
            if verdict is not None:
                return verdict
            udp.settimeout(max(quic.get_timer() - time.monotonic(), 0.001))
            try:
                quic.receive_datagram(udp.recv(65536), address, time.monotonic())
            except TimeoutError:
                quic.handle_timer(time.monotonic())
            while event := quic.next_event():
                if isinstance(event, events.HandshakeCompleted):
                    quic.send_ping(0)
                elif isinstance(event, events.PingAcknowledged):
                    quic.close()
                    verdict = True
                elif isinstance(event, events.ConnectionTerminated):
                    assert event.error_code >> 8 == 1, f"not a TLS alert: {event}"
                    verdict = False


def accepts_server(command, chain):
    """Whether a command-line client completes a handshake with a server that presents `chain`."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        command = [part.format(ca=store_trusted([chain])) for part in command]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen([*command, f"--endpoints={url}", "get", "/a"], **quiet) as client:
            try:
                with listener.accept()[0] as plain:
                    plain.settimeout(TIMEOUT)
                    context(ssl.PROTOCOL_TLS_SERVER, chain).wrap_socket(plain, True).close()
                return True
            except (ssl.SSLError, ConnectionError):
                return False
            finally:
                client.kill()


class TlsMember(Member):
    """A member that trusts the CAs of all `chains` on both ports."""

    def __init__(self, binary, chains, crl=None):
        self.ports = free_port(), free_port()
        client, peer = (f"https://127.0.0.1:{port}" for port in self.ports)
        own = cases.chain("own", {}, {})
        pair, trusted = store_pair(own), store_trusted([own, *chains])
        flags = [f"--client-crl-file={store(crl)}", f"--peer-crl-file={store(crl)}"] if crl else []
        for side in ["--", "--peer-"]:
            flags += [f"{side}cert-file={pair}", f"{side}key-file={pair}"]
            flags += [f"{side}trusted-ca-file={trusted}", f"{side}client-cert-auth"]
        # quorate opens its UDP port only if it has a peer, and serves /version without a quorum.
        peers = {"default": peer} | ({} if binary == "etcd" else {"absent": free_url("https")})
        super().__init__(binary, "default", peers, *flags, url=client)
        self.until(binary, lambda: all(admits_over_tcp(port, own) for port in self.ports))


def compare_members(server, chains, crl=None):
    with TlsMember("etcd", chains, crl) as etcd, TlsMember(server, chains, crl) as quorate:
        for chain in chains:
            client, peer = (admits_over_tcp(port, chain) for port in etcd.ports)
            yield chain, "client port", client, admits_over_tcp(quorate.ports[0], chain)
            yield chain, "peer port, TCP", peer, admits_over_tcp(quorate.ports[1], chain)
            yield chain, "peer port, QUIC", peer, admits_over_quic(quorate.ports[1], chain)
        assert "panicked" not in quorate.output()


def compare_clients(server, chains):
    for chain in chains:
        expected = accepts_server(["etcdctl", "--cacert={ca}", "--dial-timeout=60s"], chain)
        command = [f"{server}ctl", "--ca-file={ca}", "--no-sync", "--timeout=60s"]
        yield chain, "as a server", expected, accepts_server(command, chain)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--seed", type=int, default=1, help="chooses the policy extensions")
    arguments = parser.parse_args()
    os.environ["ETCDCTL_API"] = "3"
    chains = cases.all_chains(random.Random(arguments.seed))
    results = [*compare_members(arguments.server, chains)]
    for chain, crl in cases.revoked_chains():
        results += compare_members(arguments.server, [chain], crl)
    # The other rules do not depend on which side presents the chain.
    results += compare_clients(arguments.server, cases.restricted_chains())

    words = {True: "accepts", False: "refuses"}
    differences = [result for result in results if result[2] != result[3]]
    for chain, place, etcd, quorate in differences:
        print(f"{chain.label} ({place}): etcd {words[etcd]}, quorate {words[quorate]}")
    accepted = sum(etcd for _, _, etcd, _ in results)
    print(f"{len(results)} handshakes, {accepted} accepted by etcd, {len(differences)} differences")
    assert len(results) / 4 < accepted < len(results) * 3 / 4, "the verdicts are one-sided"
    sys.exit(bool(differences))


if __name__ == "__main__":
    main()

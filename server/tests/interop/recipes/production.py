"""The cluster that the manual recommends: from `quoratectl init`, with a user for /app/ only."""

import os
import re
import ssl
from pathlib import Path

from launcher import Cluster, Member, Server, new_directory, run

ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
HOST_NAMES = ["a.test", "b.test", "c.test"]
ADD_USERS = """
. root/env
"$0" user add root --no-password
"$0" user add app --no-password
"$0" role add app
"$0" role grant-permission app readwrite /app/ --prefix
"$0" user grant-role app app
"$0" auth enable
"""


def add_hosts():
    """Makes the addresses and host names local. Call `enter_namespaces` first."""
    lines = ["127.0.0.1 localhost\n"]
    for address, name in zip(ADDRESSES, HOST_NAMES, strict=True):
        run("ip", "address", "add", address, "dev", "lo")
        lines.append(f"{address} {name}\n")
    hosts = new_directory() / "hosts"
    hosts.write_text("".join(lines))
    run("mount", "--bind", hosts, "/etc/hosts")
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]


class ProductionMember(Member):
    """Runs in its folder. The test's own requests to it have root's certificate."""

    def __init__(self, binary, folder, host, address, flags):
        root = folder.with_name("root")
        self.tls = ssl.create_default_context(cafile=root / "client-ca.crt")
        self.tls.load_cert_chain(root / "client.crt", root / "client.key")
        command = ["env", "-C", folder, binary, "--config-file=quorate.yaml", *flags]
        if host != address:
            # A member with a host name would listen on the others' addresses too.
            file = folder / "quorate.yaml"
            file.write_text(re.sub(r"//(0\.0\.0\.0|\[::\]):", f"//{address}:", file.read_text()))
        Server.__init__(self, f"https://{host}:2379", *command)

    def send(self, *arguments, **options):
        return super().send(*arguments, tls=self.tls, **options)


class ProductionCluster(Cluster):
    """`as_app` is a command that runs its arguments with the variables of the user `app`."""

    def __init__(self, server, hosts=ADDRESSES, flags=()):
        binary, directory = Path(server).resolve(), new_directory() / "cluster"
        self.quoratectl = binary.with_name("quoratectl")
        self.as_app = ["bash", "-c", '. "$0" && exec "$@"', directory / "app/env"]
        places = list(zip("abc", hosts, ADDRESSES, strict=False))
        run(self.quoratectl, "init", directory, *(f"{name}={host}" for name, host, _ in places))
        run(self.quoratectl, "cert", "add", directory, "app")
        self.members = [
            ProductionMember(binary, directory / name, host, address, flags)
            for name, host, address in places
        ]
        self.endpoints = ",".join(member.url for member in self.members)
        for member in self.members:
            member.wait_ready()
        run("bash", "-ec", ADD_USERS, self.quoratectl, cwd=directory)
        outside = run(*self.as_app, self.quoratectl, "put", "/other", "1", succeeds=False)
        assert "permission denied" in outside.stderr, outside

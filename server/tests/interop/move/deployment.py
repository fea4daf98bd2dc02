"""An etcd cluster, its copy, the proxies and `move run`, set up as docs/move.md describes."""

import contextlib
import functools
import json
import ssl
from pathlib import Path

from interop.etcd.routes import save
from launcher import (
    TIMEOUT,
    Cluster,
    Member,
    Process,
    build_go,
    equal,
    eventually,
    free_port,
    free_url,
    new_directory,
    run,
)


class Store(Cluster):
    """Members that listen on private ports, and advertise `public` if there are proxies."""

    def __init__(self, binary, move, flags):
        """`flags` returns those of one member, and may prepare its data directory."""
        self.binary, self.members = binary, []
        self.peers = {f"m{n}": free_url() for n in range(move.size)}
        for n, name in enumerate(self.peers):
            own = [*move.server_flags, *flags()]
            own += [f"--advertise-client-urls={url}" for url in move.public[n : n + 1]]
            member = Member(binary, name, self.peers, *own, url=free_url(move.scheme))
            member.send = functools.partial(member.send, tls=move.tls)
            self.members.append(member)
        self.endpoints = ",".join(member.url for member in self.members)
        for member in self.members:
            member.wait_healthy()

    def leader(self):
        return eventually("a leader", lambda: next(filter(leads, self.running()), None))


def leads(member):
    return "\netcd_server_is_leader 1" in member.send("GET", "/metrics").text


class Move(contextlib.ExitStack):
    """Starts etcd. `start` adds the rest."""

    def __init__(self, server, etcd, size=1, *, proxies=True, tls=False, etcd_flags=()):
        super().__init__()
        self.server, self.size, self.scheme = server, size, "https" if tls else "http"
        self.directory, self.proxies = new_directory(), []
        self.state = f"--state-dir={self.directory}/quorate-move"
        self.public = [free_url(self.scheme) for _ in range(size * proxies)]
        self.controls = [f"127.0.0.1:{free_port()}" for _ in self.public]
        self.endpoints = ",".join(self.public)
        self.metrics = f"127.0.0.1:{free_port()}"
        self.tls, self.server_flags, self.credentials = None, [], []
        if tls:
            self.create_certificates()
        self.etcd = self.enter_context(Store(etcd, self, lambda: ["--bcrypt-cost=4", *etcd_flags]))

    def create_certificates(self):
        self.pki = self.directory / "cluster"
        self.ctl("init", self.pki, "a=127.0.0.1")
        for name in "proxy", "app":
            self.ctl("cert", "add", self.pki, name)
        self.server_flags = [
            f"--cert-file={self.pki}/a/server.crt",
            f"--key-file={self.pki}/a/server.key",
            f"--trusted-ca-file={self.pki}/a/client-ca.crt",
            "--client-cert-auth",
        ]
        self.credentials = self.certificate("root")
        self.tls = ssl.create_default_context(cafile=self.pki / "root/client-ca.crt")
        self.tls.load_cert_chain(self.pki / "root/client.crt", self.pki / "root/client.key")

    def certificate(self, name):
        files = {"cacert": "client-ca.crt", "cert": "client.crt", "key": "client.key"}
        return [f"--{flag}={self.pki / name / file}" for flag, file in files.items()]

    def ctl(self, *arguments, **options):
        return run(f"{self.server}ctl", *arguments, **options)

    def etcdctl(self, store, *arguments, **options):
        program, endpoints = Path(self.etcd.binary).with_name("etcdctl"), store.endpoints
        flags = [f"--endpoints={endpoints}", "--dial-timeout=30s", "--command-timeout=30s"]
        return run(program, *flags, *self.credentials, *arguments, **options)

    def start(self):
        self.restore()
        self.follow()
        self.ready()

    def snapshot(self):
        return save(self.etcd.binary, self.etcd, *self.credentials)

    def restore(self, flag="--for-move", file=None):
        file = file or self.snapshot()

        def restored():
            data_dir = f"--data-dir={new_directory()}"
            self.ctl("snapshot", "restore", file, flag, data_dir)
            return [data_dir]

        self.quorate = self.enter_context(Store(self.server, self, restored))
        self.stores = [f"--from={self.etcd.endpoints}", f"--to={self.quorate.endpoints}"]

    def haproxy_command(self, n, name="proxy"):
        command = ["move", "haproxy", f"--listen={self.public[n]}", f"--out={self.directory}/{n}"]
        # All members have one host here, so the order gives each proxy its own.
        for flag, store in ("from", self.etcd), ("to", self.quorate):
            urls = [member.url for member in store.members]
            command.append(f"--{flag}=" + ",".join(urls[n:] + urls[:n]))
        if self.tls:
            command += [*self.certificate(name), "--control-name=root", self.server_flags[2]]
            command += [flag.replace("--", "--server-", 1) for flag in self.server_flags[:2]]
        return [*command, f"--haproxy={self.controls[n]}"]

    def follow(self, *flags):
        for n in range(len(self.proxies), len(self.public)):
            self.ctl(*self.haproxy_command(n))
            proxy = Process("haproxy", "-n", "1000", "-f", f"{self.directory}/{n}/haproxy.cfg")
            self.proxies.append(self.enter_context(proxy))
        command = [f"{self.server}ctl", "move", "run", *self.stores, *self.credentials, self.state]
        command += [f"--haproxy={it}" for it in self.controls]
        command += ["--debug", f"--listen-metrics={self.metrics}", *flags]
        self.process = self.enter_context(Process(*command))

    def command(self, *arguments, **options):
        return self.ctl("move", *arguments, cwd=self.directory, **options)

    def status(self):
        return json.loads(self.command("status", "--json", succeeds=None).stdout or "{}")

    def ready(self, timeout=TIMEOUT):
        def passed():
            if not (status := self.status()).get("passed"):
                raise OSError(status)
            return status

        return self.process.until("a passing status", passed, timeout)

    def refuses(self, store, text):
        """Waits until the status fails with this text, and expects the same of a switch."""

        def fails():
            if text not in str(status := self.status()) or status["passed"]:
                raise OSError(status)
            return status

        primary = eventually(text, fails)["primary"]
        assert text in self.command("switch", store, succeeds=False).stdout
        equal(self.status()["primary"], primary)

    def switch(self, store, *flags):
        result = json.loads(self.command("switch", store, "--json", *flags).stdout)
        equal(result["primary"], store)
        return result


@functools.cache
def clients_program():
    return build_go(Path(__file__).with_name("clients"))


class Clients(Process):
    def __init__(self, move, *flags):
        tls = [f"-tls={move.pki}/app"] if move.tls else []
        super().__init__(clients_program(), *tls, *flags, move.endpoints)
        self.until("the clients", lambda: "running" in self.output())

    def finish(self):
        self.child.stdin.close()
        assert self.child.wait(TIMEOUT) == 0, self.output()[:3000]
        report = json.loads(self.output().splitlines()[-1])
        equal(report["Wrong"], None)
        return report

"""An etcd cluster, its copy, the relays and `move run`, set up as docs/move.md describes."""

import contextlib
import functools
import json
import re
import shlex
import ssl
import subprocess
from pathlib import Path

import certificates
from interop.etcd.routes import save
from launcher import (
    TIMEOUT,
    Cluster,
    Member,
    Process,
    equal,
    eventually,
    free_port,
    free_url,
    new_directory,
    run,
)


class Store(Cluster):
    """Members that listen on private ports, and advertise `public` if there are relays."""

    def __init__(self, binary, move, flags, env=None):
        """`flags` returns those of one member, and may prepare its data directory."""
        self.binary, self.members = binary, []
        self.peers = {f"m{n}": free_url() for n in range(move.size)}
        prefix = ["env", *map("=".join, env.items())] if env else []
        for n, name in enumerate(self.peers):
            advertised = [f"--advertise-client-urls={url}" for url in move.public[n : n + 1]]
            own, url = [*move.server_flags, *advertised, *flags()], free_url(move.scheme)
            member = Member(binary, name, self.peers, *own, url=url, prefix=prefix)
            member.send = functools.partial(member.send, tls=move.tls)
            self.members.append(member)
        self.endpoints = ",".join(member.url for member in self.members)
        for member in self.members:
            member.wait_healthy()

    def leader(self):
        return eventually("a leader", lambda: next(filter(leads, self.running()), None))

    def followers(self):
        leader = self.leader()
        return [member for member in self.members if member is not leader]


def gauge(member, name):
    return float(member.send("GET", "/metrics").text.split(f"\n{name} ")[1].split()[0])


def leads(member):
    return "\netcd_server_is_leader 1" in member.send("GET", "/metrics").text


class Move(contextlib.ExitStack):
    """Starts etcd. `start` adds the rest. `public` replaces the URLs that the relays take."""

    def __init__(
        self,
        server,
        etcd,
        size=1,
        *,
        relays=True,
        public=None,
        tls=False,
        etcd_flags=(),
        etcd_env=None,
        quorate_flags=(),
    ):
        super().__init__()
        self.server, self.size, self.scheme = server, size, "https" if tls else "http"
        self.directory, self.relays, self.quorate_flags = new_directory(), [], quorate_flags
        self.state = f"--state-dir={self.directory}/quorate-move"
        self.control_file = self.directory / "quorate-move/relay.pem"
        self.public = public or [free_url(self.scheme) for _ in range(size * relays)]
        self.controls = [f"127.0.0.1:{free_port()}" for _ in self.public]
        self.endpoints = ",".join(self.public)
        self.metrics = f"127.0.0.1:{free_port()}"
        self.tls, self.server_flags, self.credentials = None, [], []
        if tls:
            self.create_certificates()
        flags = ["--bcrypt-cost=4", *etcd_flags]
        self.etcd = self.enter_context(Store(etcd, self, lambda: flags, etcd_env))
        self.etcdctl_path = Path(etcd).with_name("etcdctl")

    def create_certificates(self):
        self.pki = self.directory / "cluster"
        self.ctl("init", self.pki, "a=127.0.0.1")
        self.ctl("cert", "add", self.pki, "app")
        # etcd's JSON gateway presents this as a client, for which that of `init` is not valid.
        names = "subjectAltName=IP:127.0.0.1,IP:::1,DNS:localhost"
        certificate, key = certificates.issue(certificates.client_ca(self), "/CN=member", names)
        self.server_flags = [
            f"--cert-file={certificate}",
            f"--key-file={key}",
            f"--trusted-ca-file={self.pki}/a/client-ca.crt",
            "--client-cert-auth",
        ]
        self.credentials = self.certificate("root")
        self.tls = ssl.create_default_context(cafile=self.pki / "root/client-ca.crt")
        self.tls.load_cert_chain(self.pki / "root/client.crt", self.pki / "root/client.key")

    def certificate(self, name):
        files = {"cacert": "client-ca.crt", "cert": "client.crt", "key": "client.key"}
        return [f"--{flag}={self.pki / name / file}" for flag, file in files.items()]

    def enable_certificate_users(self):
        """root and app have no passwords. app may use all keys, but is no administrator."""
        for command in [
            # etcd 3.5 can read a user from an earlier batch of its write buffer. If root shared a
            # batch with app before it had its role, it would be denied at times.
            "user add root --no-password",
            "role add root",
            "user grant-role root root",
            "user add app --no-password",
            "role add keys",
            "role grant-permission keys readwrite --prefix ''",
            "user grant-role app keys",
            "auth enable",
        ]:
            self.etcdctl(self.etcd, *shlex.split(command))

    def ctl(self, *arguments, **options):
        return run(f"{self.server}ctl", *arguments, **options)

    def etcdctl_command(self, endpoints, *arguments):
        flags = [f"--endpoints={endpoints}", "--dial-timeout=30s", "--command-timeout=30s"]
        return [self.etcdctl_path, *flags, *self.credentials, *arguments]

    def etcdctl(self, store, *arguments, **options):
        """`store` is one of the stores, or the move itself for the relays."""
        return run(*self.etcdctl_command(store.endpoints, *arguments), **options)

    def background(self, endpoints, *arguments):
        """Runs etcdctl until the move ends."""
        return self.enter_context(Process(*self.etcdctl_command(endpoints, *arguments)))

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
            return [data_dir, *self.quorate_flags]

        self.quorate = self.enter_context(Store(self.server, self, restored))
        self.stores = [f"--from={self.etcd.endpoints}", f"--to={self.quorate.endpoints}"]

    def follow(self, *flags):
        """Starts `move run`, and the relays that do not exist yet."""
        command = [f"{self.server}ctl", "move", "run", *self.stores, *self.credentials, self.state]
        command += [f"--relays={','.join(self.controls)}"] if self.controls else []
        command += ["--debug", f"--listen-metrics={self.metrics}", *flags]
        self.process = self.enter_context(Process(*command))
        for n in range(len(self.relays), len(self.controls)):
            self.process.until("relay.pem", self.control_file.exists)
            self.relays.append(self.enter_context(Process(*self.relay_command(n))))

    def relay_command(self, n, changes=None):
        flags = {
            "listen": self.public[n],
            "control": self.controls[n],
            "control-file": self.control_file,
            "from": self.etcd.members[n].url,
            "to": self.quorate.members[n].url,
        }
        flags = [f"--{name}={value}" for name, value in (flags | (changes or {})).items()]
        return [f"{self.server}ctl", "move", "relay", *flags, *self.credentials]

    def restart_relay(self, n, changes=None):
        relay = self.relays[n]
        relay.stop()
        relay.command = self.relay_command(n, changes)
        relay.start()

    def command(self, *arguments, **options):
        """Runs a command of `move`. Its standard input is empty, unless `input` is given."""
        stdin = None if "input" in options else subprocess.DEVNULL
        return self.ctl("move", *arguments, cwd=self.directory, stdin=stdin, **options)

    def steps(self):
        """The names of all steps that `move run` has begun."""
        return re.findall(r'"step":"([^"]*)"', self.process.output())

    def refusal(self, *arguments, **options):
        """Returns all output of a command that must fail."""
        done = self.command(*arguments, succeeds=False, **options)
        return done.stdout + done.stderr

    def status(self):
        return json.loads(self.command("status", "--json", succeeds=None).stdout or "{}")

    def ready(self, timeout=TIMEOUT):
        def passed():
            if not (status := self.status()).get("passed"):
                raise OSError(status)
            return status

        return self.process.until("a passing status", passed, timeout)

    def fails(self, text, timeout=TIMEOUT):
        """Waits until the status fails with this text in an obstacle, and returns the status."""

        def has_obstacle():
            status = self.status()
            found = (it for it in status.get("findings", []) if text in str(it))
            if all(it["severity"] in ("ok", "warning") for it in found) or status["passed"]:
                raise OSError(status)
            return status

        return self.process.until(text, has_obstacle, timeout)

    def refuses(self, store, text):
        """Like `fails`, and expects the same of a switch, or of a fence if there are no relays."""
        primary = self.fails(text)["primary"]
        output = self.refusal(*(["switch", store] if self.controls else ["fence", "--yes"]))
        assert text in output, output
        equal(self.status()["primary"], primary)

    def switch(self, store, *flags):
        result = json.loads(self.command("switch", store, "--json", *flags).stdout)
        equal(result["primary"], store)
        return result

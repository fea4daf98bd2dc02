#!/usr/bin/env python3
"""Follows the manual from `quoratectl init` to a change of CA, on three network namespaces.

Needs what networks.py needs, openssl, and etcd's own etcdctl.
"""

import contextlib
import re
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (
    Process,
    argument_parser,
    enter_namespaces,
    equal,
    eventually,
    new_directory,
    run,
    run_cases,
)
from networks import Network

PAGE = (Path(__file__).resolve().parents[3] / "docs/security.md").read_text()
RELOADS = ["client TLS files have changed: new", "peer TLS files have changed: new"]


def blocks(heading):
    section = PAGE.split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"```sh\n(.*?)\n```", section, re.S)


class Site:
    """This namespace is the workstation. `hosts` has the copies of the members' folders."""

    def __init__(self, server, stack):
        self.network, self.stack, self.home = Network(server), stack, new_directory()
        self.shell = ["env", "-C", self.home, f"PATH={server.parent}:/usr/bin", "bash", "-ec"]
        self.members = {}
        run("ip", "address", "add", "10.0.0.4/24", "dev", self.network.name)
        self.sh(blocks("On three machines")[0])
        for number, name in enumerate("abc", 1):
            self.start(name, self.network.enter(number))

    def sh(self, script, **options):
        return run(*self.shell, script, **options).stdout

    def as_root(self, script, **options):
        return self.sh(f". cluster/root/env; {script}", **options)

    def start(self, name, prefix):
        shutil.copytree(self.home / "cluster" / name, self.home / "hosts" / name)
        script = f"cd hosts/{name}; exec {blocks('On three machines')[1]}"
        self.members[name] = self.stack.enter_context(Process(*prefix, *self.shell, script))

    def await_members(self, count):
        check = blocks("On three machines")[2]
        eventually("health", lambda: f"{count} of {count}" in self.sh(check, succeeds=None))

    def await_doctor(self, text):
        doctor = "quoratectl doctor --min-free-disk=0 && echo passes"
        eventually(text, lambda: text in self.as_root(doctor, succeeds=None), 120)

    def copy_certificates(self):
        for name, member in self.members.items():
            seen = len(member.output())
            self.sh(f"cp cluster/{name}/*.crt hosts/{name}")
            for text in RELOADS:
                member.until(text, lambda it=member, at=seen, text=text: text in it.output()[at:])
        self.await_doctor("passes")


def three_hosts_form_a_cluster(site):
    site.await_members(3)
    equal(site.as_root("etcdctl put foo bar; quoratectl get foo"), "OK\nfoo\nbar\n")
    site.as_root("unset ETCDCTL_CERT ETCDCTL_KEY; quoratectl get foo", succeeds=False)
    site.sh(blocks("On three machines")[3] + " -passout pass:x")
    browser = "curl -fsS --cacert cluster/root/client-ca.crt --cert-type P12 --cert root.p12:x"
    assert "<title>" in site.sh(f"{browser} https://10.0.0.1:2379/ui/")


def a_renewal_and_a_change_of_ca_fail_no_request(site):
    site.sh("cp -r cluster/root former")
    done = threading.Event()

    def write():
        """Each etcdctl makes a new handshake, with one member."""
        count = 0
        while not done.is_set():
            count += 1
            endpoint = f"ETCDCTL_ENDPOINTS=https://10.0.0.{count % 3 + 1}:2379"
            site.as_root(f"{endpoint} etcdctl --command-timeout=30s put count {count}")
        return count

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            for step in blocks("Rotate certificates") + blocks("Change the CAs")[0].splitlines():
                site.sh(step)
                site.copy_certificates()
        finally:
            done.set()
    equal(site.as_root("etcdctl get count"), f"count\n{writer.result()}\n")
    site.sh("cp cluster/root/client-ca.crt former")
    site.sh(". former/env; quoratectl get foo", succeeds=False)
    site.members["a"].stop()
    site.members["a"].start()
    site.await_members(3)


def a_member_and_a_client_are_added(site):
    steps = site.sh(blocks("Add a member or a client")[0])
    equal(site.sh(". cluster/alice/env; etcdctl get foo"), "foo\nbar\n")
    site.as_root(re.search("quoratectl member add .*", steps)[0])
    site.start("d", [])
    site.await_members(4)


def main():
    server = Path(argument_parser(__doc__).parse_args().server).resolve()
    enter_namespaces()
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    cases = [
        three_hosts_form_a_cluster,
        a_renewal_and_a_change_of_ca_fail_no_request,
        a_member_and_a_client_are_added,
    ]
    with contextlib.ExitStack() as stack:
        run_cases("secure cluster", cases, Site(server, stack))


if __name__ == "__main__":
    main()

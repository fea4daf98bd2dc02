#!/usr/bin/env python3
"""Runs the image, the tarball in a minimal root, and the Debian package in a throwaway one."""

import argparse
import functools
import os
import re
import shutil
import signal
from pathlib import Path

from sandbox import ETCD_NAMES, Container, Host, Image, artifact, start_dns  # isort: skip

from launcher import (
    Process,
    equal,
    eventually,
    member_flags,
    new_directory,
    request,
    run,
    run_cases,
)

BYTES_MAX = 30_000_000
# From the range in which systemd allocates users.
SERVICE_USER = 61234


def is_healthy(address):
    return request("GET", f"http://{address}:2379/health", timeout=10).json()["health"] == "true"


def checksums_cover_all_artifacts(artifacts):
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=artifacts).stdout
    equal(checked.count(": OK"), 4)


def artifacts_are_small(artifacts):
    for path in Path(artifacts).iterdir():
        assert path.stat().st_size < BYTES_MAX, f"{path} has {path.stat().st_size} bytes"


def check_etcd_names(command, data, programs, links, status_columns):
    """Backs up and restores in the directory `data`. `command` builds each command line."""
    for name, program in ETCD_NAMES.items():
        assert os.path.samestat((links / name).lstat(), (programs / program).stat()), name

    def output(*words):
        return run(*command(*words), succeeds=None).stdout

    snapshot = f"{data}/snapshot"
    with Process(*command("etcd", f"--data-dir={data}/first")) as server:
        equal(server.until("a write", lambda: output("etcdctl", "put", "key", "value")), "OK\n")
        run(*command("etcdctl", "snapshot", "save", snapshot))
        equal(len(output("etcdctl", "endpoint", "status").split(",")), status_columns)
    status = output("etcdutl", "snapshot", "status", snapshot)
    assert re.match(r"[0-9a-f]+, \d+, ", status), status
    run(*command("etcdutl", "snapshot", "restore", snapshot, f"--data-dir={data}/second"))
    with Process(*command("etcd", f"--data-dir={data}/second")) as server:
        # In v2, `get` would print only the value.
        equal(server.until("a read", lambda: output("etcdctl", "get", "key")), "key\nvalue\n")


def packages_have_etcds_programs(artifacts):
    tarball, package = new_directory(), new_directory()
    run("tar", "-xf", artifact(artifacts, "*.tar.gz"), "--strip-components=1", "-C", tarball)
    run("dpkg-deb", "--extract", artifact(artifacts, "*.deb"), package)
    for prefix in tarball, package / "usr":
        links = prefix / "lib/quorate/bin"

        def command(*words, links=links):
            return "env", "-i", f"PATH={links}", *words

        check_etcd_names(command, new_directory(), prefix / "bin", links, status_columns=16)


def image_runs_the_named_program(artifacts):
    image = Image(artifacts)
    container = Container(Host(), image.rootfs, image.environment, {"/data": new_directory()})
    command = functools.partial(container.command, *image.entrypoint)
    check_etcd_names(command, "/data", image.server.parent, image.server.parent, status_columns=10)


def tarball_needs_only_glibc(artifacts):
    rootfs = new_directory()
    rootfs.chmod(0o755)
    prefix = rootfs / "usr/local"
    prefix.mkdir(parents=True)
    run("tar", "-xf", artifact(artifacts, "*.tar.gz"), "--strip-components=1", "-C", prefix)
    libraries = re.findall(r"\s(/\S+)", run("ldd", prefix / "bin/quorate").stdout)
    for library in libraries:
        assert re.match(r"(ld-linux.*|libc|libm|libgcc_s)\.so", Path(library).name), library
        run("install", "-D", library, f"{rootfs}{library}")

    hosts = {name: Host() for name in "abc"}
    records = "".join(f"{host.address} {name}.test\n" for name, host in hosts.items())
    start_dns(f"hosts /dev/null {{\n{records}}}")
    containers, members, peers = [], [], {it: f"http://{it}.test:2380" for it in hosts}
    for name, host in hosts.items():
        data = new_directory()
        shutil.chown(data, 65534)
        environment = {"PATH": "/usr/local/bin"}
        containers.append(Container(host, rootfs, environment, {"/data": data}, "65534:65534"))
        flags = member_flags(name, "/data", f"http://{name}.test:2379", peers)
        flags += ["--listen-client-urls=http://0.0.0.0:2379"]
        flags += ["--listen-peer-urls=http://0.0.0.0:2380"]
        members.append(Process(*containers[-1].command("quorate", *flags)))
    with members[0], members[1], members[2]:
        eventually("the cluster", lambda: all(is_healthy(it.address) for it in hosts.values()))
        client = ["quoratectl", "--no-sync", "--total-timeout=60s", "--endpoints"]
        run(*containers[0].command(*client, "http://b.test:2379", "set", "/key", "value"))
        read = run(*containers[0].command(*client, "http://c.test:2379", "get", "/key"))
        equal(read.stdout, "value\n")

    manuals = prefix / "share/man/man1"
    for page, text in {"quorate": "--data-dir DIR", "quoratectl": "snapshot restore"}.items():
        rendered = run("groff", "-man", "-Tascii", "-P-cbou", "-ww", manuals / f"{page}.1")
        assert text in rendered.stdout and not rendered.stderr, (page, rendered.stderr)
    completion = prefix / "share/bash-completion/completions/quoratectl"
    assert "quoratectl" in run("bash", "-ec", f". {completion}; complete -p quoratectl").stdout


class System:
    """An overlay on this machine's root, in which systemctl only records its arguments."""

    def __init__(self):
        self.root, layers = Path("/run/root"), Path("/run/layers")
        for directory in self.root, layers / "upper", layers / "work":
            directory.mkdir(parents=True)
        options = f"lowerdir=/,upperdir={layers}/upper,workdir={layers}/work"
        run("mount", "-t", "overlay", "-o", options, "overlay", self.root)
        run("mount", "--rbind", "/dev", self.root / "dev")
        run("mount", "-t", "proc", "proc", self.root / "proc")
        run("mount", "-t", "tmpfs", "tmpfs", self.root / "run")
        (self.root / "run/systemd/system").mkdir(parents=True)
        (self.root / "usr/sbin/policy-rc.d").unlink(missing_ok=True)
        systemctl = self.root / "usr/bin/systemctl"
        systemctl.write_text('#!/bin/sh\necho "$*" >>/run/calls\n')
        systemctl.chmod(0o755)

    def run(self, *command):
        return run("chroot", self.root, *command).stdout

    def dpkg(self, *arguments):
        """Returns the calls of systemctl."""
        (self.root / "run/calls").write_text("")
        self.run("dpkg", "--force-confold", "--no-triggers", *arguments)
        return (self.root / "run/calls").read_text()

    def start_service(self, *flags):
        """Runs the unit's command with its environment, its kind of user and its view of /proc."""
        unit = (self.root / "lib/systemd/system/quorate.service").read_text()
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)", unit.replace("%S", "/var/lib")))
        defaults = (self.root / settings["EnvironmentFile"].lstrip("-/")).read_text()
        variables = [settings["Environment"], *re.findall(r"(?m)^\w+=.*", defaults)]
        state = self.root / "var/lib" / settings["StateDirectory"]
        state.mkdir(0o700, exist_ok=True)
        # systemd looks no further than the directory's own owner.
        if state.stat().st_uid != SERVICE_USER:
            run("chown", "-R", f"{SERVICE_USER}:{SERVICE_USER}", state)
        mount = f'mount -t proc -o subset={settings["ProcSubset"]} proc "$0/proc"; exec "$@"'
        service = Process(
            *("unshare", "--mount", "sh", "-ec", mount, self.root),
            *("chroot", f"--userspec={SERVICE_USER}:{SERVICE_USER}", self.root),
            *("env", "-i", *variables, settings["ExecStart"], *flags),
        )
        service.until("the service", lambda: is_healthy("127.0.0.1"))
        return service

    def start_backup(self):
        unit = "/lib/systemd/system/quorate-backup.service"
        self.run("systemd-analyze", "--man=no", "verify", unit)
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)", self.run("cat", unit)))
        defaults = self.run("cat", settings["EnvironmentFile"])
        variables = re.findall(r"(?m)^#(QUORATECTL_BACKUP_TO=/.*)", defaults)
        variables.append("QUORATECTL_ENDPOINTS=http://127.0.0.1:2379")
        command = settings["ExecStart"].split()
        backup = Process("chroot", self.root, "env", "-i", *variables, *command)
        eventually("the backup", lambda: "storing changes" in backup.output())
        return backup

    def client(self, *arguments):
        endpoint = "--endpoints=http://127.0.0.1:2379"
        return self.run("/usr/bin/quoratectl", endpoint, "--total-timeout=60s", *arguments)


@functools.cache
def shared_system():
    return System()


def debian_package_keeps_data(artifacts):
    system, package = shared_system(), artifact(artifacts, "*.deb")
    shutil.copy(package, system.root / "run/new.deb")
    tree = new_directory() / "tree"
    run("dpkg-deb", "--raw-extract", package, tree)
    run("sed", "-i", "s/^Version: .*/&~older/", tree / "DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", tree, system.root / "run/old.deb")

    equal(system.dpkg("--install", "/run/old.deb"), "daemon-reload\n")
    system.run("systemd-analyze", "--man=no", "verify", "/lib/systemd/system/quorate.service")
    with (system.root / "etc/default/quorate").open("a") as defaults:
        defaults.write("QUORATE_NAME=edited\n")
    with system.start_service() as service:
        system.client("set", "/key", "value")
        assert "try-restart quorate.service" in system.dpkg("--install", "/run/new.deb")
        equal(service.stop(signal.SIGTERM), 0)
    with system.start_service() as service:
        equal(system.client("get", "/key"), "value\n")
        assert "name=edited" in system.client("member", "list")
        assert "stop quorate.service" in system.dpkg("--remove", "quorate")
        equal(service.stop(signal.SIGTERM), 0)
    system.dpkg("--purge", "quorate")
    for path in "usr/bin/quorate", "etc/default/quorate", "lib/systemd/system/quorate.service":
        assert not (system.root / path).exists(), path
    system.dpkg("--install", "/run/new.deb")
    with system.start_service(), system.start_backup():
        equal(system.client("get", "/key"), "value\n")
        system.client("backup", "verify", "--from=/var/lib/quorate-backup")


def service_finds_the_memory_size(_):
    with shared_system().start_service():
        metrics = request("GET", "http://127.0.0.1:2379/metrics").ok().text
        limit = re.search(r"(?m)^quorate_client_memory_limit_bytes (\d+)", metrics)[1]
    # The throwaway root has no cgroup files, so only the machine's size counts.
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    equal(int(limit), min(total // 4, 4 << 30))


def service_opens_what_root_has_restored(_):
    system = shared_system()
    with system.start_service():
        system.client("snapshot", "save", "/run/backup")
    for directory in "/var/lib/quorate", "/var/lib/quorate/new/data":
        system.run("find", "/var/lib/quorate", "-mindepth", "1", "-delete")
        system.client("snapshot", "restore", "/run/backup", "--data-dir", directory)
        with system.start_service(f"--data-dir={directory}"):
            equal(system.client("get", "/key"), "value\n")


def lintian_finds_no_error(artifacts):
    run("lintian", "--allow-root", "--fail-on=error,warning", artifact(artifacts, "*.deb"))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", help="the output of server/dist/build")
    parser.add_argument("--optimized", action="store_true", help="also check the sizes")
    arguments = parser.parse_args()
    cases = [
        checksums_cover_all_artifacts,
        packages_have_etcds_programs,
        image_runs_the_named_program,
        tarball_needs_only_glibc,
        debian_package_keeps_data,
        service_finds_the_memory_size,
        service_opens_what_root_has_restored,
        lintian_finds_no_error,
    ]
    run_cases("packages", cases + [artifacts_are_small] * arguments.optimized, arguments.artifacts)


if __name__ == "__main__":
    main()

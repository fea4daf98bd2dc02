#!/usr/bin/env python3
"""Runs the image, the tarball in a minimal root, and the Debian package in a throwaway one."""

import argparse
import contextlib
import functools
import os
import re
import shutil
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
LISTEN_EVERYWHERE = "--listen-client-urls=http://0.0.0.0:2379"
# In the order in which a removal stops them.
SERVICES = ["quorate-move", "quorate-relay", "quorate-backup", "quorate"]
WANTED = "etc/systemd/system/multi-user.target.wants"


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


def image_serves_other_hosts_only_if_told(artifacts):
    image = Image(artifacts)
    container = Container(Host(), image.rootfs, image.environment, {"/data": new_directory()})
    start, address = container.command(*image.entrypoint), container.host.address
    for _ in range(2):
        with Process(*start) as member:
            member.expect("serving clients")
            run("curl", "--silent", f"http://{address}:2379/health", succeeds=False)
    with Process(*container.command(*image.entrypoint, LISTEN_EVERYWHERE)) as member:
        member.until("the member", lambda: is_healthy(address))
    assert "--listen-peer-urls is not set" in run(*start, succeeds=False).stderr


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
        data, environment = service_directory(), {"PATH": "/usr/local/bin"}
        containers.append(Container(host, rootfs, environment, {"/data": data}, "65534:65534"))
        flags = member_flags(name, "/data", f"http://{name}.test:2379", peers)
        flags += [LISTEN_EVERYWHERE]
        flags += ["--listen-peer-urls=http://0.0.0.0:2380"]
        members.append(Process(*containers[-1].command("quorate", *flags)))
    with members[0], members[1], members[2]:
        eventually("the cluster", lambda: all(is_healthy(it.address) for it in hosts.values()))
        client = ["quoratectl", "--no-sync", "--total-timeout=60s", "--endpoints"]
        run(*containers[0].command(*client, "http://b.test:2379", "set", "/key", "value"))
        read = run(*containers[0].command(*client, "http://c.test:2379", "get", "/key"))
        equal(read.stdout, "/key\nvalue\n")

    manuals = prefix / "share/man/man1"
    for page, text in {"quorate": "--data-dir DIR", "quoratectl": "snapshot restore"}.items():
        rendered = run("groff", "-man", "-Tascii", "-P-cbou", "-ww", manuals / f"{page}.1")
        assert text in rendered.stdout and not rendered.stderr, (page, rendered.stderr)
    completion = prefix / "share/bash-completion/completions/quoratectl"
    assert "quoratectl" in run("bash", "-ec", f". {completion}; complete -p quoratectl").stdout


def debian_package_keeps_data(artifacts):
    """Runs dpkg in an overlay on this machine's root. systemd.py tests the services."""
    root, layers = Path("/run/root"), Path("/run/layers")
    for directory in root, layers / "upper", layers / "work":
        directory.mkdir(parents=True)
    options = f"lowerdir=/,upperdir={layers}/upper,workdir={layers}/work"
    run("mount", "-t", "overlay", "-o", options, "overlay", root)
    run("mount", "--rbind", "/dev", root / "dev")
    run("mount", "-t", "proc", "proc", root / "proc")
    (root / "run/systemd/system").mkdir(parents=True, exist_ok=True)
    (root / "usr/sbin/policy-rc.d").unlink(missing_ok=True)
    (root / "usr/bin/systemctl").write_text('#!/bin/sh\necho "$*" >>/run/calls\n')
    shutil.copy(artifact(artifacts, "*.deb"), root / "run/quorate.deb")

    def dpkg(*arguments):
        """Returns the calls of systemctl."""
        (root / "run/calls").write_text("")
        run("chroot", root, "dpkg", "--no-triggers", *arguments)
        return (root / "run/calls").read_text()

    equal(dpkg("--install", "/run/quorate.deb"), "daemon-reload\n")
    for name in SERVICES:
        verified = run("chroot", root, "systemd-analyze", "--man=no", "verify", f"{name}.service")
        # A misspelled setting is only a warning.
        assert name not in verified.stderr, verified.stderr
        mode = (root / "etc/default" / name).stat().st_mode & 0o777
        equal(mode, 0o644 if name == "quorate" else 0o600)
        (root / f"{WANTED}/{name}.service").symlink_to(f"/lib/systemd/system/{name}.service")
    for name in "quorate", "quorate-backup", "quorate-move":
        run("chroot", root, "install", "-d", "-o", name, f"/var/lib/{name}/data")
    defaults = root / "etc/default/quorate"
    defaults.write_text("QUORATE_NAME=edited\n")
    calls = dpkg("--install", "/run/quorate.deb")
    equal(re.findall(r"(?:start|stop) (quorate\S*)\.service", calls), ["quorate", "quorate-backup"])
    equal(defaults.read_text(), "QUORATE_NAME=edited\n")

    # A refusal fails the installation, and restarts nothing.
    check = root / "usr/lib/quorate/check"
    run("chroot", root, "dpkg", "--no-triggers", "--unpack", "/run/quorate.deb")
    check.rename(check.with_name("real"))
    check.symlink_to("/bin/false")
    (root / "run/calls").write_text("")
    run("chroot", root, "dpkg", "--no-triggers", "--configure", "quorate", succeeds=False)
    equal((root / "run/calls").read_text(), "daemon-reload\n")
    check.with_name("real").rename(check)
    assert "try-restart quorate.service" in dpkg("--configure", "quorate")
    equal(re.findall(r"stop (\S+)\.service", dpkg("--purge", "quorate")), SERVICES)
    for directory in "usr/bin", "etc/default", "lib/systemd/system", WANTED:
        equal(list((root / directory).glob("quorate*")), [])
    equal(len(list(root.glob("var/lib/quorate*/data"))), 3)


def the_examples_for_a_move_have_valid_flags(artifacts):
    package = new_directory()
    run("dpkg-deb", "--extract", artifact(artifacts, "*.deb"), package)
    for name in "quorate-move", "quorate-relay":
        unit = (package / f"lib/systemd/system/{name}.service").read_text()
        example = re.search(r'#ARGS="([^"]+)"', (package / "etc/default" / name).read_text())[1]
        command = re.search(r"(?m)^ExecStart=/(.+)", unit)[1].replace("$ARGS", example)
        program, *arguments = command.replace("\n#", " ").split()
        run(package / program, *arguments, "--help")


@contextlib.contextmanager
def service(image, data, directory=""):
    """Like the unit, runs a member without privileges or /proc/meminfo. Yields its URL."""
    container = Container(Host(), image.rootfs, image.environment, {"/data": data}, "65534:65534")
    flags = f"--data-dir=/data/{directory}", LISTEN_EVERYWHERE
    command = container.command("quorate", *flags, proc="subset=pid")
    with Process(*command) as member:
        member.until("the member", lambda: is_healthy(container.host.address))
        yield f"http://{container.host.address}:2379"


def service_directory():
    data = new_directory()
    shutil.chown(data, 65534)
    return data


def service_finds_the_memory_size(artifacts):
    with service(Image(artifacts), service_directory()) as url:
        metrics = request("GET", f"{url}/metrics").ok().text
    limit = re.search(r"(?m)^quorate_client_memory_limit_bytes (\d+)", metrics)[1]
    # The container has no cgroup files, so only the machine's size counts.
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    equal(int(limit), min(total // 4, 4 << 30))


def service_opens_what_root_has_restored(artifacts):
    image, backup = Image(artifacts), new_directory() / "backup"
    client = image.server.with_name("quoratectl"), "--total-timeout=60s", "--no-sync"
    with service(image, service_directory()) as url:
        run(*client, "--endpoints", url, "set", "/key", "value")
        run(*client, "--endpoints", url, "snapshot", "save", backup)
    for directory in "", "new/data":
        data = service_directory()
        run(*client, "snapshot", "restore", backup, "--data-dir", data / directory)
        with service(image, data, directory) as url:
            equal(run(*client, "--endpoints", url, "--api=v2", "get", "/key").stdout, "value\n")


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
        image_serves_other_hosts_only_if_told,
        tarball_needs_only_glibc,
        debian_package_keeps_data,
        the_examples_for_a_move_have_valid_flags,
        service_finds_the_memory_size,
        service_opens_what_root_has_restored,
        lintian_finds_no_error,
    ]
    run_cases("packages", cases + [artifacts_are_small] * arguments.optimized, arguments.artifacts)


if __name__ == "__main__":
    main()

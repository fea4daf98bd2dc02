"""A Debian machine in QEMU, for the tests that run systemd, a container runtime or a kubelet.

It has the manual's address 10.0.0.1 on the sandbox's bridge, and no route beyond that. Its port
127.0.0.1:2379 is forwarded to the test's. The CPU is emulated, so that the tests need no KVM.
"""

import argparse
import re
import textwrap
from base64 import b64decode
from pathlib import Path

from sandbox import DIST, ip  # isort: skip

from launcher import Process, b64, new_directory, request, run

ADDRESS, HOST = "10.0.0.1", "10.0.0.2"
URL = "http://127.0.0.1:2379"
# Seconds.
TIMEOUT = 600
# These would slow down every boot.
MASKED = """
    systemd-logind.service getty.target timers.target e2scrub_reap.service ldconfig.service
    systemd-journal-catalog-update.service containerd.service
""".split()
SHELL_UNIT = """
[Service]
ConfigurationDirectory=dropbear
ExecStart=sh -ec 'ip link set eth0 up; ip address add {address}/24 dev eth0; \\
    ip route add 10.0.0.0/8 via {gateway}; exec dropbear -F -R -B'
"""

ip(f"address add {HOST}/24 dev lan")


def manual(page, heading, index=0):
    """A code block below that heading of the manual."""
    section = (DIST / f"../../docs/{page}.md").read_text().split(f"# {heading}\n")[1]
    return textwrap.dedent(re.findall(r"(?ms)^ *```\w+[^\n]*\n(.*?)^ *```$", section)[index])


class Guest:
    """Boots a copy of `tree`. /dev/vda and /dev/vdb are empty disks.

    `files` maps further paths to a source or to their bytes. `qemu_flags` are added to QEMU's.
    """

    def __init__(self, tree, files, address=ADDRESS, qemu_flags=()):
        self.directory, self.address = new_directory(), address
        host = int(address.rpartition(".")[2])
        ip(f"tuntap add tap{host} mode tap", f"link set tap{host} up master lan")
        root = self.directory / "root"
        run("cp", "--archive", tree, root)
        for target, source in files.items():
            run("mkdir", "-p", (root / target[1:]).parent)
            if isinstance(source, bytes):
                (root / target[1:]).write_bytes(source)
            else:
                run("cp", "--recursive", "--dereference", source, root / target[1:])
        units = root / "etc/systemd/system"
        for unit in MASKED:
            (units / unit).symlink_to("/dev/null")
        (units / "shell.service").write_text(SHELL_UNIT.format(address=address, gateway=HOST))
        (units / "multi-user.target.wants/shell.service").symlink_to("../shell.service")
        (root / "etc/modules").write_text("virtio_pci\nvirtio_blk\nvirtio_net\n")
        (root / "etc/hostname").write_text("guest\n")
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost guest\n{HOST} registry.example.com\n")
        (root / "etc/resolv.conf").write_text("")
        run("sed", "-i", "s/^root:[^:]*:/root::/", root / "etc/shadow")
        drives = []
        # The kernel has a driver for NVMe built in, so it needs no initrd.
        for number, device in enumerate(["nvme,serial=root", "virtio-blk", "virtio-blk"]):
            disk = self.directory / f"disk{number}"
            run("mkfs.ext4", "-q", *([] if number else ["-d", root]), disk, "8G")
            drives += ["-drive", f"id=d{number},file={disk},if=none,format=raw,cache=unsafe"]
            drives += ["-device", f"{device},drive=d{number}"]
        run("rm", "-r", root)
        options = "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off nowatchdog"
        mac = f"52:54:00:12:34:{host:02x}"
        self.qemu = Process(
            *"qemu-system-x86_64 -nodefaults -display none -accel tcg -m 3G -serial stdio".split(),
            *("-no-reboot", "-cpu", "Westmere,+rdrand", *drives, *qemu_flags),
            *("-nic", f"tap,ifname=tap{host},script=no,model=virtio-net-pci,mac={mac}"),
            *("-kernel", (tree / "vmlinuz").resolve()),
            *("-append", f"{options} panic=-1 systemd.default_timeout_start_sec={TIMEOUT}"),
        )
        self.ssh = ["ssh", "-F", "none", "-S", self.directory / "socket", f"root@{address}"]
        self.connect()

    def connect(self):
        """Waits for the shell. All commands share this connection, because a new one is slow."""
        options = ["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
        options += ["-oBatchMode=yes", f"-oConnectionAttempts={TIMEOUT}"]
        if self.address == ADDRESS:
            options.append("-L2379:127.0.0.1:2379")
        (self.directory / "socket").unlink(missing_ok=True)
        self.connection = Process(*self.ssh, "-M", "-N", *options)
        self.qemu.until("the VM's boot", (self.directory / "socket").exists, TIMEOUT)

    def sh(self, script, succeeds=True):
        """Runs a script as root in /root, until a command fails. Returns its output."""
        return run(*self.command(script), succeeds=succeeds, input="").stdout

    def command(self, script):
        """The command line of `sh`."""
        setup = "set -eo pipefail; export PATH=$PATH:/usr/local/bin DEBIAN_FRONTEND=noninteractive"
        return [*self.ssh, f"{setup}\n{textwrap.dedent(script)}"]

    def reboot(self):
        self.sh("systemctl reboot", succeeds=None)
        self.qemu.child.wait(TIMEOUT)
        self.cut_power()

    def cut_power(self):
        """Boots again. A VM that still runs loses its page cache."""
        self.qemu.stop()
        self.connection.stop()
        self.qemu.start()
        self.connect()


def put(key):
    request("POST", f"{URL}/v3/kv/put", {"key": b64(key), "value": b64(key)}).ok()


def keys():
    everything = {"key": b64("\0"), "range_end": b64("\0")}
    rows = request("POST", f"{URL}/v3/kv/range", everything).ok().json().get("kvs", [])
    return {b64decode(it["key"]).decode() for it in rows if it["value"] == it["key"]}


def select(cases, pattern):
    chosen = [case for case in cases if re.search(pattern, case.__name__)]
    assert chosen, f"no case matches {pattern}"
    return chosen


def parse_arguments(description, *directories):
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("artifacts", type=Path, help="the output of server/dist/build")
    parser.add_argument("tree", type=Path, help="the VM's files")
    for name in directories:
        parser.add_argument(name, type=Path)
    parser.add_argument("--only", default="", help="a pattern for the names of the cases to run")
    return parser.parse_args()

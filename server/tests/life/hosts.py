"""The manual's machines, as network and mount namespaces. `bin` has their ssh, dpkg and systemd."""

import shutil
from pathlib import Path

from dist.sandbox import DIST, ip
from launcher import Process, run

ADMIN = "10.0.0.9"
FIRST = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}
FURTHER = ["10.0.0.4", "10.0.0.7", "10.0.1.1", "10.0.1.2", "10.0.1.3"]
HOME = Path("/var/lib/home")
PATH = "/run/bin:/usr/local/bin:/usr/bin:/usr/sbin"

# A slow disk would cause elections, and findings of `doctor`, that the pages do not show.
PRIVATE_FILES = f"""
    for path in /var/lib /var/tmp /usr/local/bin; do mount -t tmpfs -o size=4g tmpfs $path; done
    chmod 755 /var/lib; mkdir -m 700 {HOME}; cp -a /etc /var/lib; mount --bind /var/lib/etc /etc
"""
PACKAGE_FILES = f"""
    rm -rf /etc/quorate*; sed -i /^quorate/d /etc/passwd /etc/group
    for user in quorate:x:61001 quorate-backup:x:61002; do
        echo $user:${{user##*:}}::/:/bin/false >>/etc/passwd; echo $user: >>/etc/group
    done
    cd '{DIST}'
    cp debian/default /etc/default/quorate; cp debian/default-backup /etc/default/quorate-backup
"""


def create(releases):
    """This process becomes the admin machine. `releases` has each one's server and `dist`."""
    shutil.copytree(Path(__file__).with_name("bin"), "/run/bin")
    for release, (server, dist) in releases.items():
        units = [dist / "quorate.service", dist / "quorate-backup.service"]
        # The services' users may not be able to reach the originals.
        run("install", "-D", "-t", f"/run/{release}", server, f"{server}ctl", *units)
        Path(f"/run/{release}/usr").mkdir()
        Path(f"/run/{release}/usr/bin").symlink_to(f"/run/{release}")
    run("install", "-D", "-t", "/run/new/usr/lib/quorate", DIST / "check")
    Path("/run/systemd/system").mkdir(parents=True)
    run("sh", "-ec", PRIVATE_FILES + PACKAGE_FILES)
    ip(f"address add {ADMIN}/16 dev lan")
    Path("/run/hosts").mkdir()
    for number, address in enumerate([*FIRST.values(), *FURTHER]):
        script = f"{PRIVATE_FILES} echo ready; exec sleep infinity"
        holder = Process("unshare", "--mount", "--net", "sh", "-ec", script)
        holder.expect("ready")
        pid = holder.child.pid
        Path("/run/hosts", address).write_text(str(pid))
        ip(f"link add host{number} up master lan type veth peer name eth0 netns {pid}")
        setup = ["link set lo up", "link set eth0 up", f"address add {address}/16 dev eth0"]
        ip(*setup, prefix=["nsenter", f"--target={pid}", "--net"])
    for name, address in FIRST.items():
        Path("/run/hosts", name).symlink_to(address)


def offer(release):
    """Puts that release's package into the operator's directory."""
    (HOME / "quorate_0.deb").write_text(f"/run/{release}")


def print_journals():
    hosts = {it.name: it.read_text() for it in Path("/run/hosts").glob("10.*")} | {ADMIN: "self"}
    for address, pid in sorted(hosts.items()):
        for journal in Path(f"/proc/{pid}/root/var/lib/units").glob("*/journal"):
            lines = [line[:400] for line in journal.read_text().splitlines()[-8:]]
            print(f"-- {address}", *lines, sep="\n")

"""The routes between etcd and quorate, as docs/migrating-from-etcd.md describes them."""

import signal
from pathlib import Path

from launcher import Process, new_directory, run


def ctl(server, *arguments, **options):
    return run(f"{server}ctl", "--total-timeout=60s", *arguments, **options)


def etcd_tool(etcd):
    """The program that works on snapshot files. etcd 3.4 has only etcdctl."""
    etcdutl = Path(etcd).with_name("etcdutl")
    return etcdutl if etcdutl.exists() else Path(etcd).with_name("etcdctl")


def minor_version(etcd):
    return int(run(etcd, "--version").stdout.split(".")[1])


def start(cluster, binary, *flags, wait=True):
    """Starts the stopped members with another program, and otherwise the same command line."""
    for member in cluster.members:
        kept = [it for it in member.command[1:] if it != "--import-etcd-data"]
        member.command = [str(binary), *kept, *flags]
        member.start()
    for member in cluster.members if wait else []:
        member.wait_healthy()


def save(etcd, cluster, *flags):
    file = new_directory() / "snapshot"
    etcdctl = Path(etcd).with_name("etcdctl")
    endpoint = f"--endpoints={cluster.running()[0].url}"
    run(etcdctl, endpoint, "--dial-timeout=60s", *flags, "snapshot", "save", file)
    return file


def restore(cluster, tool, file, *flags):
    """Gives each stopped member a new data directory."""
    members = ",".join(f"{name}={url}" for name, url in cluster.peers.items())
    for member in cluster.members:
        directory = new_directory() / "data"
        run(
            *(tool, "snapshot", "restore", file, f"--data-dir={directory}", *flags),
            *(f"--name={member.name}", f"--initial-cluster={members}"),
            f"--initial-advertise-peer-urls={cluster.peers[member.name]}",
        )
        member.command.append(f"--data-dir={directory}")


class Only:
    """Directs a client to one member."""

    def __init__(self, member):
        self.running = lambda: [member]


class Follower(Process):
    def __init__(self, source, target, *flags):
        endpoints = f"--endpoints={target.endpoints}"
        command = ["import", f"--from-v3={source.endpoints}", "--follow", *flags]
        super().__init__(f"{target.binary}ctl", "--total-timeout=10s", endpoints, *command)

    def cut_over(self):
        assert self.stop(signal.SIGINT) == 0, self.output()
        assert "Imported and verified" in self.output(), self.output()

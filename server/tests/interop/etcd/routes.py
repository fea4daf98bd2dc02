"""The routes between etcd and quorate, as docs/move.md describes them."""

import contextlib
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


@contextlib.contextmanager
def moving_one_way(source, target, *credentials):
    """Makes the target a copy of the source. After the block, stops etcd and finishes the move."""
    server, state = target.binary, f"--state-dir={new_directory()}/move"
    target.terminate()
    restore(target, f"{server}ctl", save(source.binary, source, *credentials), "--for-move")
    start(target, server)
    stores = [f"--from={source.endpoints}", f"--to={target.endpoints}"]
    with Process(f"{server}ctl", "move", "run", *stores, state, *credentials) as process:

        def is_ready():
            status = ctl(server, "move", "status", state, succeeds=None)
            if status.returncode:
                raise OSError(status.stdout + status.stderr)
            return True

        process.until("a passing status", is_ready)
        yield
        process.until("a passing status", is_ready)
        ctl(server, "move", "fence", "--yes", state)
        source.terminate()
        ctl(server, "move", "finish", "--yes", state)

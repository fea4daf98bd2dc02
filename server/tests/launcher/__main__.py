"""Runs one cluster for a test in shell or JavaScript.

usage: python3 server/tests/launcher QUORATE

Each line of standard input is a command, quoted as in a shell. One line of output follows once the
command has taken effect. If it fails, the launcher prints the logs and exits with status 1.

  cluster SIZE [FLAG...]  Starts members m0, m1 and so on, and prints their client URLs.
  proxy MODE [FLAG...]    Starts a proxy for the cluster, and prints its client URL.
  follower                Prints the URL of a follower, or of the only member.
  port                    Prints a free port.
  kill [URL]              Kills this server, or all of them.
  freeze URL              Stops this server's process with SIGSTOP. `thaw URL` continues it.
  start URL [FLAG...]     Starts a killed server again, with these flags instead of the first ones.
  terminate               Sends SIGTERM to the members. Each must exit with status 0 in time.

In the flags of `cluster` and `proxy`, {url} stands for the server's client URL. At the end of the
input, servers that still run are killed, and their logs are printed. A panic in a log is a failure.
"""

import shlex
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import Cluster, Member, Server, equal, eventually, free_port, free_url, new_directory


class Session:
    cluster: Cluster

    def __init__(self, binary: str) -> None:
        self.binary = binary
        self.servers: dict[str, Server] = {}

    def execute(self, words: list[str]) -> str:
        match words:
            case ["cluster", size, *flags] if not self.servers:
                self.cluster = Cluster(self.binary, int(size), flags, wait=self.register)
                for member in self.cluster.members:
                    member.wait_healthy()
                    del member.command[len(member.command) - len(flags) :]
                return " ".join(self.servers)
            case ["proxy", mode, *flags]:
                return self.start_proxy(mode, flags)
            case ["follower"]:
                return eventually("one leader, and all client URLs", self.follower).url
            case ["port"]:
                return str(free_port())
            case ["kill", *urls]:
                for url in urls or self.servers:
                    self.servers[url].stop()
            case ["freeze", url]:
                self.servers[url].child.send_signal(signal.SIGSTOP)
            case ["thaw", url]:
                self.servers[url].child.send_signal(signal.SIGCONT)
            case ["start", url, *flags]:
                self.servers[url].start(*flags)
                self.servers[url].wait_healthy()
            case ["terminate"]:
                equal(set(self.cluster.stop(signal.SIGTERM, timeout=30)), {0})
            case _:
                raise ValueError(f"cannot run {shlex.join(words)!r}\n\n{__doc__}")
        return "ok"

    def register(self, server: Server) -> None:
        self.servers[server.url] = server

    def start_proxy(self, mode: str, flags: list[str]) -> str:
        url, peers = free_url(), (f"{it.name}={it.peer}" for it in self.cluster.members)
        command = [self.binary, f"--proxy={mode}", f"--data-dir={new_directory()}"]
        command += [f"--listen-client-urls={url}", "--initial-cluster=" + ",".join(peers)]
        proxy = Server(url, *command, *(flag.replace("{url}", url) for flag in flags))
        proxy.command = command
        self.register(proxy)
        proxy.wait_healthy()
        return url

    def follower(self) -> Member | None:
        members = self.cluster.members
        stats = [it.send("GET", "/v2/stats/self").ok().json() for it in members]
        lists = [it.send("GET", "/v2/members").ok().json()["members"] for it in members]
        leaders = {own["leaderInfo"]["leader"] for own in stats}
        is_published = all(entry["clientURLs"] for entries in lists for entry in entries)
        if len(leaders) != 1 or not all(leaders) or not is_published:
            return None
        followers = (it for it, own in zip(members, stats, strict=True) if own["id"] not in leaders)
        return next(followers, members[0])


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    session = Session(sys.argv[1])
    try:
        for line in sys.stdin:
            print(session.execute(shlex.split(line)), flush=True)
    finally:
        servers = session.servers.values()
        if sys.exception() or any(server.is_running() for server in servers):
            print(*(server.tail(50) for server in servers), sep="\n", file=sys.stderr)
    for server in servers:
        assert "panicked" not in server.output(), server.output()


if __name__ == "__main__":
    main()

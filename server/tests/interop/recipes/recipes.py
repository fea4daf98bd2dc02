#!/usr/bin/env python3
"""Lints the code of docs/recipes.md, runs it while leaders are killed, and checks its promises.

Needs go, Debian's golang-etcd-server-dev, python-etcd3, ruff and mypy.

The programs in testdata/ use all recipes below /LANGUAGE/, and print JSON arrays:

| First field | When | Further fields |
|---|---|---|
| config | /config/ has changed | Its keys |
| counted | One of two lock holders adds 1 | New value, old version, result of commit, token |
| elected | One of two candidates leads | Its token |
| deposed | That leader writes after its term | The result of commit |
| job | The consumer handles a job | Its number |
"""

import json
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Cluster,
    Process,
    argument_parser,
    b64,
    build_go,
    equal,
    eventually,
    new_directory,
    run,
    run_cases,
)

HERE = Path(__file__).resolve().parent
# Debian has the client of etcd 3.4.
OLD_IMPORTS = {"etcd/client/v3": "etcd/clientv3", "etcd/api/v3": "etcd/etcdserver/api"}


def extract(language, separator):
    page = (HERE / "../../../../docs/recipes.md").read_text()
    return separator.join(re.findall(rf"(?s)```{language}\n(.*?)```", page))


def go_command():
    directory = shutil.copytree(HERE / "testdata", new_directory() / "go")
    source, code = directory / "recipes/recipes.go", extract("go", "\n")
    source.parent.mkdir()
    source.write_text(code)
    equal(run("gofmt", "-d", source).stdout, "")
    for new, old in OLD_IMPORTS.items():
        code = code.replace(new, old)
    source.write_text(code)
    go = ["env", "GO111MODULE=off", "GOFLAGS=", "GOPATH=/usr/share/gocode", "go"]
    subprocess.run([*go, "vet", ".", "./recipes"], cwd=directory, check=True)
    return [build_go(directory)]


def python_command():
    directory = shutil.copytree(HERE / "testdata", new_directory() / "python")
    (directory / "recipes.py").write_text(extract("python", "\n\n"))
    for linter in "ruff check", "mypy --strict --ignore-missing-imports":
        subprocess.run([*linter.split(), "recipes.py"], cwd=directory, check=True)
    return [sys.executable, directory / "main.py"]


class Program(Process):
    def __init__(self, language, command, cluster):
        self.prefix, self.cluster = f"/{language}/", cluster
        cluster.call("kv/put", key=b64(self.prefix + "counter"), value=b64("0"))
        super().__init__(*command, *cluster.endpoints.replace("http://", "").split(","))

    def reports(self, kind):
        lines = re.findall(rf'(?m)^\["{kind}".*\n', self.output())
        return [json.loads(line)[1:] for line in lines]

    def lease(self, key):
        kvs = self.cluster.call("kv/range", key=b64(self.prefix + key)).get("kvs")
        return kvs and kvs[0]["lease"]

    def await_reports(self, kind, count):
        self.until(f"{count} times {kind}", lambda: len(self.reports(kind)) >= count)

    def await_progress(self, config):
        self.until(config, lambda: self.reports("config")[-1:] == [[config]])
        for kind in "counted", "job":
            self.await_reports(kind, len(self.reports(kind)) + 3)

    def check_reports(self):
        pairs = [(it["/config/a"], it["/config/b"]) for [it] in self.reports("config")]
        equal(pairs, sorted((a, a) for a, _ in pairs))
        counts = self.reports("counted")
        equal([it[:3] for it in counts], [[n + 1, n + 1, True] for n in range(len(counts))])
        for tokens in [it[3] for it in counts], [it[0] for it in self.reports("elected")]:
            equal(tokens, sorted(set(tokens)))
        jobs = self.reports("job")
        equal(jobs, [[str(n)] for n in range(len(jobs))])


def configure(cluster, version):
    """Sets two keys to the version, and replaces a third, in one transaction."""
    config = {f"/config/{key}": f"{version:02}" for key in ("a", "b", version)}
    ops = [{"request_put": {"key": b64(key), "value": b64(config[key])}} for key in config]
    ops.append({"request_delete_range": {"key": b64(f"/config/{version - 1}")}})
    return config, cluster.call("kv/txn", success=ops)["header"]["revision"]


def kill_as_leader(cluster, member):
    member.wait_ready()
    target = member.call("maintenance/status")["header"]["member_id"]
    cluster.leader().call("maintenance/transfer-leadership", targetID=target)
    eventually("the transfer", member.is_leader)
    member.stop()
    for survivor in cluster.running():
        survivor.wait_ready()


def recipes(server):
    commands = go_command(), python_command()
    with Cluster(server) as cluster:
        config, _ = configure(cluster, 0)
        with Program("go", commands[0], cluster) as go:
            with Program("python", commands[1], cluster) as python:
                exercise(cluster, [go, python], config)


def exercise(cluster, programs, config):
    for program in programs:
        program.await_progress(config)
        program.await_reports("elected", 1)
    services = [it.until("a service", lambda it=it: it.lease("service")) for it in programs]

    # Every member takes a turn, so each stream breaks, wherever it is connected.
    for version, member in enumerate(cluster.members, 1):
        kill_as_leader(cluster, member)
        config, _ = configure(cluster, version)
        member.start()
        for program in programs:
            program.await_progress(config)
        member.wait_ready()
    equal([it.lease("service") for it in programs], services)
    equal([len(it.reports("elected")) for it in programs], [1, 1])

    # The paused programs lose their connections and two leases, and miss a compacted revision.
    for program in programs:
        program.child.send_signal(signal.SIGSTOP)
    cluster.stop()
    for member in cluster.members:
        member.start()
    for member in cluster.members:
        member.wait_ready()
    for program in programs:
        for key in "service", "leader":
            cluster.call("lease/revoke", ID=program.lease(key))
    (compacted, _), (config, revision) = configure(cluster, 4), configure(cluster, 5)
    cluster.call("kv/compaction", revision=revision)
    for member in cluster.members:
        member.wait_ready()
    for program in programs:
        program.child.send_signal(signal.SIGCONT)

    for program in programs:
        program.await_progress(config)
        assert [compacted] not in program.reports("config")
        program.until("a new registration", lambda it=program: it.lease("service"))
        program.await_reports("elected", 2)
        program.await_reports("deposed", 1)
        equal(program.reports("deposed"), [[False]])
        program.check_reports()


if __name__ == "__main__":
    run_cases("recipes", [recipes], argument_parser(__doc__).parse_args().server)

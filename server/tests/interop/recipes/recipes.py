#!/usr/bin/env python3
"""Lints docs/examples/, runs its code under faults, and checks the promises of docs/clients.md.

Needs tc, go with etcd's client 3.5 in GOPATH, node with etcd3 in NODE_PATH, python-etcd3, ruff and
mypy.

The programs `main` in testdata/ use all recipes below /app/LANGUAGE/, and print JSON arrays:

| First field | When | Further fields |
|---|---|---|
| config | /app/config/ has changed | Its keys |
| counted | One of two lock holders adds 1 | New value, old version, result of commit, token |
| elected | One of two candidates leads | Its token |
| ended | That leader learns that its term may be over | Its token |
| deposed | That leader writes after its term | The result of commit |
| job | One of two consumers handles a job | Its number, token |
"""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Member,
    Process,
    argument_parser,
    b64,
    enter_namespaces,
    equal,
    eventually,
    new_directory,
    run,
    run_cases,
)
from production import ADDRESSES, HOST_NAMES, ProductionCluster, add_hosts

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[3] / "docs/examples"
LEASE_SECONDS = 30


def go_commands():
    """For the first program and for those in testdata/, by name."""
    root = new_directory()
    directory = shutil.copytree(HERE / "testdata", root / "src/example")
    # In GOPATH, only a package with this file resolves the `v3` of an import path.
    (directory / "go.mod").write_text("module example\n")
    os.environ["GOPATH"] += f":{root}"
    for package in "first", "recipes":
        (directory / package).mkdir()
        shutil.copy(EXAMPLES / f"{package}.go", directory / package)
    equal(run("gofmt", "-d", directory).stdout, "")
    packages = {"first": "./first", "main": ".", "backlog": "./backlog"}
    run("go", "vet", "./...", cwd=directory)
    for name, package in packages.items():
        run("go", "build", "-o", f"bin/{name}", package, cwd=directory)
    return {name: [directory / "bin" / name] for name in packages}


def python_commands():
    directory = shutil.copytree(HERE / "testdata", new_directory() / "python")
    files = ["first.py", "recipes.py"]
    for name in files:
        shutil.copy(EXAMPLES / name, directory)
    for linter in "ruff check", "mypy --strict --ignore-missing-imports":
        subprocess.run([*linter.split(), *files], cwd=directory, check=True)
    return {path.stem: [sys.executable, path] for path in directory.glob("*.py")}


class Program(Process):
    def __init__(self, language, command, cluster):
        self.prefix, self.cluster = f"/app/{language}/", cluster
        cluster.call("kv/put", key=b64(self.prefix + "counter"), value=b64("0"))
        super().__init__(*command)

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
        pairs = [(it["/app/config/a"], it["/app/config/b"]) for [it] in self.reports("config")]
        equal(pairs, sorted((a, a) for a, _ in pairs))
        # A holder whose lease has ended is refused. It may report after its successor.
        counts = sorted(it for it in self.reports("counted") if it[2])
        equal([it[:3] for it in counts], [[n + 1, n + 1, True] for n in range(len(counts))])
        for tokens in [it[3] for it in counts], [it[0] for it in self.reports("elected")]:
            equal(tokens, sorted(set(tokens)))
        # Each consumer continues in order, at most with the last job of the one before it.
        jobs = sorted(self.reports("job"), key=lambda it: it[1])
        for (before, its_token), (job, token) in itertools.pairwise([["-1", None], *jobs]):
            is_repeated = job == before and token != its_token
            assert int(job) == int(before) + 1 or is_repeated, (before, job, token)


def configure(cluster, version):
    """Sets two keys to the version, and replaces a third, in one transaction."""
    config = {f"/app/config/{key}": f"{version:02}" for key in ("a", "b", version)}
    ops = [{"request_put": {"key": b64(key), "value": b64(config[key])}} for key in config]
    ops.append({"request_delete_range": {"key": b64(f"/app/config/{version - 1}")}})
    return config, cluster.call("kv/txn", success=ops)["header"]["revision"]


def make_leader(cluster, member):
    member.wait_ready()
    target = member.call("maintenance/status")["header"]["member_id"]
    cluster.leader().call("maintenance/transfer-leadership", targetID=target)
    eventually("the transfer", member.is_leader)


def signal_all(processes, how):
    for process in processes:
        process.child.send_signal(how)


def check_progress(cluster, prefix, go, python):
    """Checks that all recipes make progress. `prefix` is a command that sets their variables."""
    config, _ = configure(cluster, 0)
    for language, commands in ("go", go), ("python", python):
        with Program(language, [*prefix, *commands["main"]], cluster) as program:
            program.await_progress(config)
            program.await_reports("elected", 1)
            program.until("a service", lambda it=program: it.lease("service"))


def the_first_programs_print_the_greeting(server, go, python):
    for hosts in ADDRESSES, HOST_NAMES:
        with ProductionCluster(server, hosts) as cluster:
            for command in ["node", EXAMPLES / "first.js"], go["first"], python["first"]:
                equal(run(*cluster.as_app, *command).stdout, "hello\n")


def a_local_member_needs_no_certificate(server, go, python):
    with Member(server, url="http://localhost:2379") as member:
        member.wait_ready()
        prefix = ["env", "ETCDCTL_ENDPOINTS=127.0.0.1:2379"]
        for commands in go, python:
            equal(run(*prefix, *commands["first"]).stdout, "hello\n")
        check_progress(member, ["env", "ETCDCTL_ENDPOINTS=[::1]:1,[::1]:2379"], go, python)


def host_names_work_while_one_is_unknown_and_one_is_down(server, go, python):
    with ProductionCluster(server, HOST_NAMES) as cluster:
        cluster.members[0].stop()
        cluster.members[1].wait_ready()
        endpoints = f"ETCDCTL_ENDPOINTS=https://gone.test:2379,{cluster.endpoints}"
        check_progress(cluster, [*cluster.as_app, "env", endpoints], go, python)


def a_burst_of_jobs_passes_a_slow_link_and_drains_at_a_full_quota(server, go, python):
    for commands in go, python:
        with ProductionCluster(server, HOST_NAMES[:1], ["--quota-backend-bytes=16MiB"]) as cluster:
            store_and_drain(cluster, commands["backlog"])


def store_and_drain(cluster, command):
    def count_jobs():
        keys = {"key": b64("/app/queue/"), "range_end": b64("/app/queue0")}
        return int(cluster.call("kv/range", **keys, count_only=True).get("count", 0))

    run(*"tc qdisc add dev lo root tbf rate 4mbit burst 128kb latency 100ms".split())
    with Process(*cluster.as_app, *command) as program:
        try:
            program.until("the burst", lambda: "stored" in program.output(), 120)
            [link] = json.loads(run(*"tc -json -statistics qdisc show dev lo".split()).stdout)
        finally:
            run(*"tc qdisc del dev lo root".split())
        assert link["bytes"] < 20_000_000, f"most jobs were sent twice: {link}"
        equal(count_jobs(), 200)
        fill_quota(cluster)
        program.child.stdin.write(b"\n")
        program.until("three deleted jobs", lambda: count_jobs() <= 197)


def fill_quota(cluster):
    for number in range(16):
        put = *cluster.as_app, cluster.quoratectl, "put", f"/app/filler/{number}"
        if "space exceeded" in run(*put, input="x" * 1_000_000, succeeds=None).stderr:
            return
    raise AssertionError("the quota has refused no put")


def the_recipes_keep_their_promises(server, go, python):
    with ProductionCluster(server) as cluster:
        config, _ = configure(cluster, 0)
        with (
            Program("go", [*cluster.as_app, *go["main"]], cluster) as one,
            Program("python", [*cluster.as_app, *python["main"]], cluster) as other,
        ):
            programs = [one, other]
            for program in programs:
                program.await_progress(config)
                program.await_reports("elected", 1)
            fail_over(cluster, programs)
            config = freeze_clients(cluster, programs)
            depose_consumers(cluster, programs, config)
            cut_off_clients(cluster, programs)


def fail_over(cluster, programs):
    services = [it.until("a service", lambda it=it: it.lease("service")) for it in programs]
    # Every member takes a turn, so each stream breaks, wherever it is connected.
    for version, member in enumerate(cluster.members, 1):
        make_leader(cluster, member)
        member.stop()
        for survivor in cluster.running():
            survivor.wait_ready()
        config, _ = configure(cluster, version)
        member.start()
        for program in programs:
            program.await_progress(config)
        member.wait_ready()
    for member in cluster.members:
        make_leader(cluster, member)
        signal_all([member], signal.SIGSTOP)
        # A lease whose renewals still went to that member would expire meanwhile.
        time.sleep(LEASE_SECONDS + 5)
        for program in programs:
            program.await_progress(config)
        signal_all([member], signal.SIGCONT)
        member.wait_ready()
    equal([it.lease("service") for it in programs], services)
    for program in programs:
        equal((len(program.reports("elected")), program.reports("ended")), (1, []))
        assert all(is_applied for _, _, is_applied, _ in program.reports("counted"))
        equal(len({token for _, token in program.reports("job")}), 1)


def freeze_clients(cluster, programs):
    """They lose their connections and leases, and miss a compacted revision."""
    signal_all(programs, signal.SIGSTOP)
    cluster.stop()
    for member in cluster.members:
        member.start()
    for member in cluster.members:
        member.wait_ready()
    for program, key in itertools.product(programs, ["service", "leader", "consumer"]):
        eventually("the expiry", lambda it=program, key=key: not it.lease(key))
    (compacted, _), (config, revision) = configure(cluster, 4), configure(cluster, 5)
    cluster.call("kv/compaction", revision=revision)
    for member in cluster.members:
        member.wait_ready()
    signal_all(programs, signal.SIGCONT)

    for program in programs:
        program.await_progress(config)
        assert [compacted] not in program.reports("config")
        program.until("a new registration", lambda it=program: it.lease("service"))
        program.await_reports("elected", 2)
        program.await_reports("deposed", 1)
        equal(program.reports("deposed")[0], [False])
    return config


def depose_consumers(cluster, programs, config):
    for program in programs:
        cluster.call("lease/revoke", ID=program.lease("consumer"))
        program.await_reports("job", len(program.reports("job")) + 20)
        program.await_progress(config)
        program.check_reports()


def cut_off_clients(cluster, programs):
    """Their last renewals are up to 2 s old, so the leases could end that much sooner."""
    signal_all(cluster.members, signal.SIGSTOP)
    eventually(
        "leaders that give up in time",
        lambda: all(it.reports("ended")[-1] == it.reports("elected")[-1] for it in programs),
        LEASE_SECONDS - 2,
    )


if __name__ == "__main__":
    options = argument_parser(__doc__).parse_args()
    enter_namespaces()
    add_hosts()
    cases = [
        the_first_programs_print_the_greeting,
        a_local_member_needs_no_certificate,
        host_names_work_while_one_is_unknown_and_one_is_down,
        a_burst_of_jobs_passes_a_slow_link_and_drains_at_a_full_quota,
        the_recipes_keep_their_promises,
    ]
    run_cases("recipes", cases, options.server, go_commands(), python_commands())

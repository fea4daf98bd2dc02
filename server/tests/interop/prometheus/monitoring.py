#!/usr/bin/env python3
"""Tests the shipped dashboard and alerts with Prometheus. Needs promtool, etcdctl and openssl too.

One cluster serves only v3, with TLS and authentication. The other serves both APIs without them.
"""

import json
import math
import re
import subprocess
import sys
import threading
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import (
    Member,
    Process,
    argument_parser,
    equal,
    eventually,
    free_port,
    free_url,
    new_directory,
    open_stream,
    request,
    run,
    run_cases,
)

HERE = Path(__file__).resolve().parent
DIST = HERE.parents[2] / "dist"
RULE_TESTS = HERE / "alerts.yaml"
PANELS = [
    panel
    for panel in json.loads((DIST / "dashboard.json").read_text())["panels"]
    if panel["type"] != "row"
]
QUOTA = 1 << 20

# All other panels must show a value above zero.
MAY_BE_ZERO = {
    "Checkpoints",
    "Corruption alarms",
    "Dropped log lines",
    "Follower lag",
    "Full disks",
    "Leader changes",
    "Pending requests",
    "Quota refusals",
    "Stepped aside",
}
# These measure the machine that runs the test. Their waiting times exceed the test's.
MAY_BE_PENDING = {
    "QuorateCheckFails",
    "QuorateDiskFills",
    "QuorateDiskHangs",
    "QuorateDiskSlow",
    "QuorateV2RequestsSlow",
    "QuorateV3RequestsSlow",
}


def issue(files, name, days, authority=None):
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    command += f" -days {days} -subj /CN={name} -out {name} -keyout {name}-key"
    if authority:
        command += f" -CA {authority} -CAkey {authority}-key -addext subjectAltName=IP:127.0.0.1"
        command += " -addext basicConstraints=CA:FALSE"
    run(*command.split(), cwd=files)


def age(files, name, authority):
    """Signs a certificate again, with one day left of a long life."""
    Path(files, "index").touch()
    Path(files, "ca.conf").write_text("[ca]\ndatabase=index\nserial=serial\n[any]\nCN=supplied\n")
    Path(files, "extensions").write_text("subjectAltName=IP:127.0.0.1\n")
    run(*f"openssl req -new -key {name}-key -subj /CN={name} -out request".split(), cwd=files)
    command = "openssl ca -batch -config ca.conf -name ca -policy any -rand_serial -md sha256"
    command += f" -cert {authority} -keyfile {authority}-key -in request -extfile extensions"
    command += f" -startdate 20200101000000Z -days 1 -notext -outdir . -out {name}"
    run(*command.split(), cwd=files)


class Job:
    """A cluster, and the name under which Prometheus scrapes it."""

    def __init__(self, stack, binary, name, is_secure):
        self.name, self.is_secure, self.files = name, is_secure, new_directory()
        scheme = "https" if is_secure else "http"
        flags = [f"--quota-backend-bytes={QUOTA}"]
        peers = {f"m{n}": free_url(scheme) for n in range(3)}
        urls = [free_url(scheme) for _ in peers]
        self.etcdctl = ["etcdctl", "--endpoints=" + ",".join(urls), "--command-timeout=60s"]
        self.endpoint = f"--endpoints={urls[0]}"
        if is_secure:
            issue(self.files, "ca", 365)
            issue(self.files, "root", 365, "ca")
            cert, key, ca = (self.files / name for name in ("root", "root-key", "ca"))
            for side in ("", "peer-"):
                flags += [f"--{side}cert-file={cert}", f"--{side}key-file={key}"]
                flags += [f"--{side}trusted-ca-file={ca}", f"--{side}client-cert-auth"]
            flags += ["--enable-v2=false"]
            self.etcdctl += [f"--cert={cert}", f"--key={key}", f"--cacert={ca}"]
        self.members = [
            stack.enter_context(
                Member(binary, name, peers, "--listen-client-urls={url}," + url, *flags)
            )
            for name, url in zip(peers, urls, strict=True)
        ]

    def prepare(self, stack):
        for member in self.members:
            member.wait_ready()
        if self.is_secure:
            run(*self.etcdctl, "user", "add", "root:secret")
            run(*self.etcdctl, "auth", "enable")
        else:
            watch = open_stream("GET", f"{self.members[0].url}/v2/keys/idle?wait=true")
            equal(stack.enter_context(watch).status, 200)
        run("etcdctl", self.endpoint, *self.etcdctl[2:], "snapshot", "save", self.files / "saved")
        stack.enter_context(Process(*self.etcdctl, "watch", "--prefix", "load/"))

    def load(self, stop):
        """Sends each kind of request, including failing ones, until `stop` is set."""
        while not stop.wait(0.2):
            lease = run(*self.etcdctl, "lease", "grant", "60").stdout.split()[1]
            run(*self.etcdctl, "put", "load/a", "value", f"--lease={lease}")
            run(*self.etcdctl, "txn", input="\nput load/b value\n\n\n")
            run(*self.etcdctl, "get", "--prefix", "load/")
            run(*self.etcdctl, "del", "load/a")
            run(*self.etcdctl, "lease", "revoke", "1", succeeds=False)
            if not self.is_secure:
                self.members[0].send("PUT", "/v2/keys/a", "value=1").ok()
                equal(self.members[0].send("GET", "/v2/keys/missing").status, 404)


class Prometheus(Process):
    def __init__(self, jobs):
        directory, address = new_directory(), f"127.0.0.1:{free_port()}"
        scrapes = [
            {
                "job_name": job.name,
                "static_configs": [
                    {"targets": [member.url.removeprefix("http://") for member in job.members]}
                ],
            }
            for job in jobs
        ]
        config = {
            # The interval also limits the scrape timeout, and one timeout marks a member as down.
            "global": {"scrape_interval": "4s", "evaluation_interval": "1s"},
            "rule_files": [str(DIST / "alerts.yaml")],
            "scrape_configs": scrapes,
        }
        (directory / "config").write_text(json.dumps(config))
        self.url = f"http://{address}"
        super().__init__(
            "prometheus",
            f"--config.file={directory}/config",
            f"--storage.tsdb.path={directory}/data",
            f"--web.listen-address={address}",
            "--scrape.discovery-reload-interval=100ms",
        )

    def get(self, path, **parameters):
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        return request("GET", url).ok().json()["data"]

    def values(self, expression, job):
        """Evaluates an expression of the dashboard, with its variables set as Grafana would."""
        variables = {"job": job.name, "instance": ".+", "__rate_interval": "1m", "__range": "1h"}
        query = re.sub(r"\$(\w+)", lambda match: variables[match[1]], expression)
        values = [float(series["value"][1]) for series in self.get("query", query=query)["result"]]
        return [value for value in values if math.isfinite(value)]

    def panel(self, title, job):
        [panel] = (panel for panel in PANELS if panel["title"] == title)
        return [value for target in panel["targets"] for value in self.values(target["expr"], job)]

    def alerts(self):
        return self.get("alerts")["alerts"]

    def expect_alerts(self, job, *names):
        def are_active():
            alerts = [alert for alert in self.alerts() if alert["labels"].get("job") == job.name]
            return set(names) <= {alert["labels"]["alertname"] for alert in alerts} and alerts

        for alert in eventually(f"the alerts {names}", are_active):
            assert "<" not in "".join(alert["annotations"].values()), alert


def every_alert_has_a_rule_test():
    run("promtool", "check", "rules", DIST / "alerts.yaml")
    alerts = re.findall(r"^ +- alert: (\w+)$", (DIST / "alerts.yaml").read_text(), re.M)
    fired = re.findall(r"^ +- labels: '\{alertname=\"(\w+)\"", RULE_TESTS.read_text(), re.M)
    assert alerts
    # The gate `manual` checks that these lead to a heading.
    equal((DIST / "alerts.yaml").read_text().count(" runbook_url: docs/"), len(alerts))
    equal(set(alerts) ^ set(fired), set())
    done = subprocess.run(["promtool", "test", "rules", RULE_TESTS], timeout=600)
    equal(done.returncode, 0)


def every_panel_has_data(prometheus, v3_only, both):
    def problems():
        for job in (v3_only, both):
            for panel in PANELS:
                title = panel["title"]
                values = prometheus.panel(title, job)
                has_no_files = title == "Certificate expiry" and not job.is_secure
                if not values or not (max(values) > 0 or title in MAY_BE_ZERO or has_no_files):
                    yield job.name, title, values
                for target in panel["targets"]:
                    is_v2 = "v2" in target["legendFormat"]
                    values = prometheus.values(target["expr"], job)
                    if is_v2 and job is v3_only:
                        if any(values):
                            yield job.name, title, "v3 traffic counts as v2"
                    elif not values or (is_v2 and not any(values)):
                        yield job.name, title, target["legendFormat"]

    def is_complete():
        # `eventually` retries after this kind of error, and reports the last one.
        if problem := next(problems(), None):
            raise OSError(f"no data: {problem}")
        return True

    eventually("data in every panel", is_complete)


def healthy_clusters_raise_no_alert(prometheus, *jobs):
    [group] = prometheus.get("rules")["groups"]
    equal({rule["health"] for rule in group["rules"]}, {"ok"})
    history = prometheus.get("query", query="last_over_time(ALERTS[1h])")["result"]
    for alert in (series["metric"] for series in history):
        assert alert["alertname"] in MAY_BE_PENDING and alert["alertstate"] == "pending", alert
    for job in jobs:
        compared = 'quorate_hash_comparisons_total{job="$job",result="equal"} > 0'
        equal(len(prometheus.values(compared, job)), 3)
        equal(run(*job.etcdctl, "alarm", "list").stdout, "")


def real_faults_raise_alerts(prometheus, v3_only, both):
    refused = run(*both.etcdctl, "put", "large", input="x" * (QUOTA + 1), succeeds=False)
    assert "database space exceeded" in refused.stderr, refused
    age(v3_only.files, "root", "ca")
    prometheus.expect_alerts(both, "QuorateQuotaReached")
    prometheus.expect_alerts(v3_only, "QuorateCertificateExpiresSoon", "QuorateCertificateExpires")
    for member in v3_only.members:
        member.stop()
    prometheus.expect_alerts(v3_only, "QuorateAllMembersDown", "QuorateMemberDown")
    equal(prometheus.panel("Members up", v3_only), [0])
    equal(prometheus.panel("Members up", both), [3])


def main():
    binary = argument_parser(__doc__).parse_args().server
    run_cases("monitoring", [every_alert_has_a_rule_test])
    with ExitStack() as stack:
        jobs = [Job(stack, binary, "v3-only", True), Job(stack, binary, "both", False)]
        for job in jobs:
            job.prepare(stack)
        prometheus = stack.enter_context(Prometheus(jobs))
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            loads = [pool.submit(job.load, stop) for job in jobs]
            try:
                cases = [every_panel_has_data, healthy_clusters_raise_no_alert]
                run_cases("monitoring", cases, prometheus, *jobs)
            finally:
                stop.set()
                for load in loads:
                    load.result()
        run_cases("monitoring", [real_faults_raise_alerts], prometheus, *jobs)


if __name__ == "__main__":
    main()

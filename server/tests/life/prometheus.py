"""Runs Prometheus with the job of docs/production.md."""

import re

from launcher import Process, equal, new_directory, request

API = "http://127.0.0.1:9090/api/v1"


def check_job(section, alerts, interval=5):
    """`alerts` stands for the package's file. It scrapes every `interval` seconds."""
    job = re.search(r"(?s)```yaml\n(.*?)```", section)[1]
    job = job.replace("/usr/share/quorate/alerts.yaml", str(alerts))
    directory = new_directory()
    (directory / "prometheus.yml").write_text(job + f"global: {{scrape_interval: {interval}s}}\n")
    flags = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}"]

    def count(query):
        return len(request("POST", f"{API}/query", f"query={query}").ok().json()["data"]["result"])

    with Process("prometheus", "--web.listen-address=127.0.0.1:9090", *flags) as prometheus:
        prometheus.until("four targets", lambda: count("up>0") == 4)
        equal(count("etcd_server_has_leader>0"), 3)
        restorable = "quorate_backup_restorable_timestamp_seconds>0"
        prometheus.until("a restorable backup", lambda: count(restorable) == 1)
        assert request("GET", f"{API}/rules").ok().json()["data"]["groups"]

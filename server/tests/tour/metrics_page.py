#!/usr/bin/env python3
"""Generates the list of metrics in docs/admin-api.md from running programs.

metrics_page.py PROGRAM            fails if the list is stale
metrics_page.py PROGRAM --write    updates the list

PROGRAM is a built quorate, with quoratectl beside it. A family with labels is exported only once it
has a series, so the script sets the flags and sends the requests that create one. It fails if the
source names a metric that it has not found.
"""

import difflib
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import (
    Cluster,
    Member,
    Process,
    Server,
    eventually,
    free_port,
    free_url,
    new_directory,
    request,
    run,
)

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/admin-api.md"
MARKER = "<!-- server/tests/tour/metrics_page.py generates the rest of this page. -->\n"

# The types and labels of the families that only a fault or a snapshot transfer creates. Their help
# is read from the source.
RARE = {
    "etcd_network_snapshot_send_failures": ("counter", "To peer"),
    "etcd_network_snapshot_send_inflights_total": ("gauge", "To peer"),
    "etcd_network_snapshot_send_success": ("counter", "To peer"),
    "etcd_proxy_dropped_total": ("counter", "method"),
    "quorate_peer_dials_failed_total": ("counter", "peer"),
    "quorate_peer_messages_dropped_total": ("counter", "queue reason"),
    "quorate_peer_refused_total": ("counter", "by reason"),
}
# Strings in the source that look like the name of a metric: labels and prefixes.
NOT_METRICS = {"grpc_code", "grpc_method", "grpc_service", "grpc_type"}
NOT_METRICS |= {"quorate_backup", "quorate_move"}
# A member's metric goes into the first section whose pattern its name contains.
SECTIONS = {
    "Process": "^process_|_version$|_build_|^quorate_(log|memory|trace)_|_certificate_",
    "Peers": "_peers?_|_peers$|_snapshot_send_|_follower_",
    "Storage": "_disk_|_wal_|_checkpoint|_table|_history_|_quota_|_live_|_db_|_backup_|_scrub_"
    "|_value_(file|cache)|_cold_",
    "Requests": "^grpc_|_(http|client|duration|health|streamed|logins|denied|audit|busy|rule)_",
    "Keys, leases and watches": "_mvcc_|_store_|_lease|_lock_|_auth_|_v[23]_",
    "Raft and state": "",
}


@dataclass
class Metric:
    kind: str
    help: str
    labels: set[str] = field(default_factory=set)


def scrape(url: str) -> dict[str, Metric]:
    text = request("GET", f"{url}/metrics").ok().text
    metrics = {}
    for block in text.split("# HELP ")[1:]:
        help_line, type_line, *samples = block.splitlines()
        name, _, help_text = help_line.partition(" ")
        labels = set(re.findall(r'[{,](\w+)="', "".join(samples))) - {"le"}
        metrics[name] = Metric(type_line.split()[-1], help_text.removesuffix("."), labels)
    return metrics


def registering_source() -> str:
    """Returns the code, without unit tests, of the files that use the metrics library."""
    paths = sorted([*ROOT.glob("runtime/src/**/*.rs"), *ROOT.glob("server/**/src/**/*.rs")])
    texts = (path.read_text().partition("#[cfg(test)]\nmod tests")[0] for path in paths)
    return "".join(text for text in texts if "prometheus_client" in text)


def rare_metrics(source: str) -> Iterator[tuple[str, Metric]]:
    for name, (kind, labels) in RARE.items():
        found = re.search(rf'"{name.removesuffix("_total")}(?:_total)?",\s*"([^"]+)"', source)
        if not found:
            sys.exit(f"the source no longer registers {name}; remove it from RARE")
        yield name, Metric(kind, found[1], set(labels.split()))


def start_leader(program: Path) -> Member:
    """Starts a cluster with every optional metric, and returns its leader after some requests."""
    certificate, key = new_directory() / "crt", new_directory() / "key"
    openssl = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
    run(*openssl.split(), "-out", certificate, "-keyout", key)
    flags = [
        "--metrics=extensive",
        "--enable-distributed-tracing",
        f"--distributed-tracing-address=127.0.0.1:{free_port()}",
        f"--audit-log-file={new_directory()}/{{name}}",
        f"--cert-file={certificate}",
        f"--key-file={key}",
        "--listen-client-urls={url},https://127.0.0.1:0",
        # A busy machine must not change the leader, which alone exports the followers' lag.
        "--election-timeout=5000",
    ]
    leader = Cluster(program, 2, flags).leader()
    leader.wait_ready()
    leader.send("PUT", "/v2/keys/present?value=1").ok()
    leader.send("GET", "/v2/keys/missing")
    leader.send("PUT", "/admin/limits?prefix=YQ%3D%3D", {"keys": 1}).ok()
    return leader


def collect(program: Path) -> dict[str, dict[str, Metric]]:
    """Returns the metrics by section."""
    source = registering_source()
    rare = dict(rare_metrics(source))
    named = set(re.findall(r'"((?:etcd|grpc|process|quorate)_\w+)"', source)) - NOT_METRICS

    leader = start_leader(program)
    url, address = free_url(), f"127.0.0.1:{free_port()}"
    proxy_flags = [f"--listen-client-urls={url}", f"--initial-cluster={leader.name}={leader.peer}"]
    proxy = Server(url, program, "--proxy=on", f"--data-dir={new_directory()}", *proxy_flags)
    proxy.until("a read", lambda: proxy.send("GET", "/v2/keys/present").ok())
    ctl = [str(program.with_name("quoratectl")), f"--endpoints={leader.url}"]
    backup = Process(*ctl, "backup", "run", f"--to={new_directory()}", "--listen-metrics", address)
    of_backup = backup.until("its metrics", lambda: scrape(f"http://{address}"))

    def complete() -> dict[str, Metric]:
        found = scrape(proxy.url) | scrape(leader.url) | rare
        if missing := sorted(name for name in named if not {name, f"{name}_total"} & found.keys()):
            # `eventually` retries after an OSError, and reports the last one.
            raise OSError(f"not exported: {missing}; create a series, or add them to RARE")
        return found

    sections: dict[str, dict[str, Metric]] = {title: {} for title in sorted(SECTIONS)}
    of_proxy = {}
    for name, metric in eventually("all metrics", complete).items():
        if name.startswith("etcd_proxy_"):
            of_proxy[name] = metric
        else:
            title = next(title for title, pattern in SECTIONS.items() if re.search(pattern, name))
            sections[title][name] = metric
    return sections | {"Proxy": of_proxy, "Continuous backup": of_backup}


def render(sections: dict[str, dict[str, Metric]]) -> Iterator[str]:
    for title, metrics in sections.items():
        yield f"\n### {title}\n\n| Metric and labels | Type | Meaning |\n|---|---|---|\n"
        for name, metric in sorted(metrics.items()):
            labels = " `{" + ",".join(sorted(metric.labels)) + "}`" if metric.labels else ""
            yield f"| `{name}`{labels} | {metric.kind} | {metric.help} |\n"


def main() -> None:
    if len(sys.argv) < 2 or sys.argv[2:] not in ([], ["--write"]):
        sys.exit(__doc__)
    old = PAGE.read_text()
    if MARKER not in old:
        sys.exit(f"docs/admin-api.md lacks the line {MARKER.strip()}")
    new = old.partition(MARKER)[0] + MARKER + "".join(render(collect(Path(sys.argv[1]).resolve())))
    if sys.argv[2:]:
        PAGE.write_text(new)
    elif new != old:
        sys.stdout.writelines(difflib.unified_diff(old.splitlines(True), new.splitlines(True), n=0))
        sys.exit(f"docs/admin-api.md is stale; run {sys.argv[0]} {sys.argv[1]} --write")


if __name__ == "__main__":
    main()

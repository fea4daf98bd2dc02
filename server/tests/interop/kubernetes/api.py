#!/usr/bin/env python3
"""Runs kube-apiserver 1.34 on three members, with and without its watch cache."""

import itertools
import json
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from apiserver import ApiServer, config_map, name_of, version_of
from launcher import Cluster, argument_parser, b64, equal, eventually, run, run_cases
from undo import undo_deleted_namespace


def in_parallel(function, items):
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(function, items))


def crud(api, _scale):
    maps = api.config_maps("crud")
    created = api.call("POST", maps, config_map("a"))
    equal(api.call("GET", f"{maps}/a"), created)
    updated = api.call("PUT", f"{maps}/a", created | {"data": {"value": "x" * 1_000_000}})
    equal(api.call("GET", f"{maps}/a"), updated)
    patched = api.call("PATCH", f"{maps}/a", {"data": {"value": "é"}})
    assert version_of(created) < version_of(updated) < version_of(patched)
    equal([item["data"] for item in api.call("GET", maps)["items"]], [{"value": "é"}])
    api.call("DELETE", f"{maps}/a")
    equal(api.status("GET", f"{maps}/a"), 404)
    for name in "abc":
        api.call("POST", maps, config_map(name))
    equal(len(api.call("DELETE", maps)["items"]), 3)
    equal(api.call("GET", maps)["items"], [])


def conflicts(api, scale):
    maps = api.config_maps("conflicts")
    path = f"{maps}/counter"
    statuses = in_parallel(lambda _: api.status("POST", maps, config_map("counter")), range(4))
    equal(sorted(statuses), [201, 409, 409, 409])
    stale = api.call("GET", path)

    def increment(_):
        status = 409
        while status == 409:
            counter = api.call("GET", path)
            counter["data"]["value"] = str(int(counter["data"]["value"]) + 1)
            status = api.status("PUT", path, counter)
        equal(status, 200)

    in_parallel(increment, range(10 * scale))
    equal(api.status("PUT", path, stale), 409)
    options = {"preconditions": {"resourceVersion": str(version_of(stale))}}
    equal(api.status("DELETE", path, options), 409)
    equal(api.call("GET", path)["data"]["value"], str(10 * scale))


def custom_resources(api, _scale):
    definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}
    spec = {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    api.call("POST", definitions, {"metadata": {"name": "widgets.example.com"}, "spec": spec})
    widgets = "/apis/example.com/v1/widgets"
    eventually("the new resource", lambda: api.status("GET", widgets) == 200)
    events = api.watch(widgets, version_of(api.call("GET", widgets)))
    widget = {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}}
    created = api.call("POST", widgets, widget)
    patched = api.call("PATCH", f"{widgets}/w", {"size": 2})
    equal([next(events), next(events)], [("ADDED", created), ("MODIFIED", patched)])

    def is_stored():
        return "kvs" in api.cluster.call("kv/range", key=b64("/registry/example.com/widgets/w"))

    assert is_stored()
    api.call("DELETE", f"{definitions}/widgets.example.com")
    eventually("the finalizer to delete the widget", lambda: not is_stored())


def paged_list_during_writes(api, scale):
    maps = api.config_maps("pages")
    names = [f"item-{n:05}" for n in range(60 * scale)]
    created = in_parallel(lambda name: api.call("POST", maps, config_map(name)), names)
    first = page = api.call("GET", maps, limit=7)
    items = list(page["items"])
    while token := page["metadata"].get("continue"):
        equal(page["metadata"]["remainingItemCount"], len(names) - len(items))
        # Change what the next page covers.
        deleted, updated, recreated = names[len(items) :][:3]
        api.call("DELETE", f"{maps}/{deleted}")
        api.call("PUT", f"{maps}/{updated}", config_map(updated, 1))
        api.call("DELETE", f"{maps}/{recreated}")
        for name in (recreated, f"{updated}-a", f"{updated}-b"):
            api.call("POST", maps, config_map(name, 2))
        page = api.call("GET", maps, limit=7, **{"continue": token})
        equal(version_of(page), version_of(first))
        items += page["items"]
    equal(items, [{"metadata": item["metadata"], "data": item["data"]} for item in created])
    equal(api.call("GET", maps, **exactly_at(first))["items"], items)


def exactly_at(resource):
    return {"resourceVersion": version_of(resource), "resourceVersionMatch": "Exact"}


def watches(api, scale):
    maps = api.config_maps("watches")
    start = version_of(api.call("GET", maps))
    live = api.watch(maps, start)
    selected = api.watch(maps, start, labelSelector="color=red")
    seen = []
    for name in (f"w{n}" for n in range(5 * scale)):
        expected = [("ADDED", api.call("POST", maps, config_map(name)))]
        for color in ("red", "blue"):
            patch = {"metadata": {"labels": {"color": color}}}
            expected.append(("MODIFIED", api.call("PATCH", f"{maps}/{name}", patch)))
        api.call("DELETE", f"{maps}/{name}")
        seen += itertools.islice(live, 4)
        equal(seen[-4:-1], expected)
        # Both the deleted object and the selector's transitions come from prev_kv.
        kind, deleted = seen[-1]
        equal((kind, deleted["metadata"]["labels"]), ("DELETED", {"color": "blue"}))
        equal([next(selected)[0], next(selected)[0]], ["ADDED", "DELETED"])
    replay = api.watch(maps, version_of(seen[-20][1]))
    equal(list(itertools.islice(replay, 19)), seen[-19:])


def consistent_list_from_cache(api, scale):
    """The cache of an idle resource catches up only through watch progress requests."""

    def served_from_cache():
        metrics = api.open("GET", "/metrics").read().decode()
        pattern = r'consistent_read_total\{fallback="false".*"secrets",success="true"\} (\d+)'
        return sum(map(int, re.findall(pattern, metrics)))

    maps = api.config_maps("progress")
    before = served_from_cache()
    for n in range(3 * scale):
        written = api.call("POST", maps, config_map(f"p{n}"))
        assert version_of(api.call("GET", "/api/v1/secrets")) >= version_of(written)
    assert served_from_cache() >= before + 3 * scale


def event_expiry(api, scale):
    api.config_maps("expiry")
    path = "/api/v1/namespaces/expiry/events"
    events = api.watch(path, version_of(api.call("GET", path)))
    names = [f"e{n}" for n in range(5 * scale)]
    for name in names:
        subject = {"kind": "Pod", "namespace": "expiry", "name": "pod"}
        api.call("POST", path, {"metadata": {"name": name}, "involvedObject": subject})
    seen = [(kind, name_of(event)) for kind, event in itertools.islice(events, 2 * len(names))]
    equal(sorted(seen), sorted(itertools.product(["ADDED", "DELETED"], names)))
    equal(api.call("GET", path)["items"], [])


def event_flood(api, scale):
    """A quota and a rate on Events keep their flood from the writes of Pods and Leases."""
    api.config_maps("flood")
    core = "/api/v1/namespaces/flood"
    leases = "/apis/coordination.k8s.io/v1/namespaces/flood/leases"
    api.call("POST", f"{core}/serviceaccounts", {"metadata": {"name": "default"}})
    api.call("POST", leases, {"metadata": {"name": "node"}})
    pod = {"metadata": {"generateName": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    subject = {"kind": "Pod", "namespace": "flood", "name": "pod"}
    event = {"metadata": {"generateName": "e"}, "involvedObject": subject, "message": "x" * 1000}
    ends, statuses, names = threading.Event(), [], itertools.count()

    def limit(*arguments):
        program = Path(api.cluster.binary).with_name("quoratectl")
        command = [program, f"--endpoints={api.cluster.endpoints}", "--json", "limit", *arguments]
        return json.loads(run(*command).stdout)["limits"]

    def write_pods_and_leases():
        """Returns the p99 in milliseconds. A write that fails raises."""
        times, stop = [], time.monotonic() + 3 + scale
        while time.monotonic() < stop:
            renewal = {"spec": {"holderIdentity": str(next(names))}}
            for request in [("POST", f"{core}/pods", pod), ("PATCH", f"{leases}/node", renewal)]:
                began = time.monotonic()
                api.call(*request)
                times.append(1000 * (time.monotonic() - began))
        return sorted(times)[len(times) * 99 // 100]

    def flood():
        while not ends.is_set():
            with api.open("POST", f"{core}/events", event) as response:
                statuses.append((response.status, b"database space exceeded" in response.read()))

    limit("set", "/registry/events/", "--keys=2", "--bytes=1MiB", "--calls-per-second=2")
    idle = write_pods_and_leases()
    with ThreadPoolExecutor(32) as pool:
        floods = [pool.submit(flood) for _ in range(32)]
        try:
            eventually("Events to wait", lambda: limit("list")[0]["waiting"] > len(floods) / 2)
            flooded = write_pods_and_leases()
            eventually("a full quota", lambda: (500, True) in statuses)
            assert limit("list")[0]["usedKeys"] <= 2 + len(floods)
        finally:
            ends.set()
            limit("remove", "/registry/events/")
    for it in floods:
        it.result()
    # Other Events fail because their lease, of 4 s here, has expired while they waited.
    assert (201, False) in statuses
    print(f"p99 of Pods and Leases: {idle:.0f} ms idle, {flooded:.0f} ms in a flood of Events")


def gone_after_compaction(api, _scale):
    maps = api.config_maps("compaction")
    for name in "abc":
        api.call("POST", maps, config_map(name))
    page = api.call("GET", maps, limit=1)
    revision = max(version_of(api.call("POST", maps, config_map(name))) for name in "de")
    # Do what the compactor of a second API server would do.
    api.cluster.call("kv/put", key=b64("compact_rev_key"), value=b64(str(revision)))
    api.cluster.call("kv/compaction", revision=revision)
    next_page = {"limit": 1, "continue": page["metadata"]["continue"]}
    eventually("410 for the next page", lambda: api.status("GET", maps, **next_page) == 410)
    equal(api.status("GET", maps, **exactly_at(page)), 410)
    # Events are never cached, so this watch reaches the store in both modes.
    kind, status = next(api.watch("/api/v1/events", version_of(page)))
    equal((kind, status.get("code")), ("ERROR", 410))
    equal([name_of(item) for item in api.call("GET", maps)["items"]], list("abcde"))


def killed_leader(api, scale):
    maps = api.config_maps("failover")
    since = version_of(api.call("GET", maps))
    events = api.watch(maps, since)
    names, seen = [], []

    def create(name):
        # 409 means that an attempt without a response had succeeded.
        eventually(
            "a write",
            lambda: api.status("POST", maps, config_map(name), timeout="3s") in (201, 409),
        )

    for attempt in range(min(scale, 3)):
        leader = api.cluster.leader()
        batch = [f"k{attempt}-{n:02}" for n in range(30)]
        with ThreadPoolExecutor(3) as pool:
            for done, _ in enumerate(pool.map(create, batch)):
                if done == 10:
                    leader.stop()
        names += batch
        leader.start()
        leader.wait_ready()
    eventually("readiness", lambda: api.status("GET", "/readyz") == 200)
    eventually("a list", lambda: api.status("GET", maps) == 200)
    items = api.call("GET", maps)["items"]
    equal([name_of(item) for item in items], names)
    for kind, item in itertools.islice(events, len(names)):
        if kind == "ERROR":
            assert "no leader" in item["message"], item
            break
        seen.append((kind, name_of(item)))
    if len(seen) < len(names):
        # As with etcd, a watch ends if an election takes longer than three election timeouts.
        assert "etcdserver: no leader" in api.output(), f"the watch ended after {seen}"
    expected = [("ADDED", name_of(item)) for item in sorted(items, key=version_of)]
    equal(seen, expected[: len(seen)])


def restart_with_periodic_compaction(api, _scale):
    maps = "/api/v1/namespaces/pages/configmaps"
    before = api.call("GET", maps)
    for process in [api, *api.cluster.members]:
        process.stop()
    for member in api.cluster.members:
        member.start()
    cache = next(flag for flag in api.command if flag.startswith("--watch-cache="))
    with ApiServer(api.cluster, cache, "--etcd-compaction-interval=2s") as api:
        eventually("compaction", lambda: api.status("GET", maps, **exactly_at(before)) == 410)
        equal(api.call("GET", maps)["items"], before["items"])


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--short", action="store_true", help="fewer objects and restarts")
    arguments = parser.parse_args()
    for cache in ("true", "false"):
        cases = [crud, conflicts, custom_resources, paged_list_during_writes, watches]
        if cache == "true":
            cases.append(consistent_list_from_cache)
        cases += [event_expiry, killed_leader, gone_after_compaction, undo_deleted_namespace]
        if cache == "true":
            cases.append(event_flood)
        if not arguments.short:
            cases.append(restart_with_periodic_compaction)
        flags = [f"--watch-cache={cache}", "--event-ttl=4s", "--etcd-compaction-interval=1h"]
        with Cluster(arguments.server) as cluster, ApiServer(cluster, *flags) as api:
            run_cases(f"kube-apiserver {flags[0]}", cases, api, 1 if arguments.short else 20)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Moves a kube-apiserver's data from three etcd 3.5 members to quorate and back, by each route."""

import shutil
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from apiserver import ApiServer, config_map, name_of, version_of
from interop.etcd.routes import etcd_tool, moving_one_way, restore, save, start
from launcher import Cluster, argument_parser, equal, run_cases

ETCD = shutil.which("etcd")


class Controller:
    """Keeps a cache of ConfigMaps as an informer does, across restarts of the API server."""

    def __init__(self, api):
        self.path, self.writes = api.config_maps("moved"), 0
        for n in range(50):
            api.call("POST", self.path, config_map(f"item-{n}", n))
        self.list(api)

    def list(self, api):
        listing = api.call("GET", self.path)
        self.cache = {name_of(item): item for item in listing["items"]}
        self.version = version_of(listing)

    def write(self, api):
        """Updates a cached object, which fails unless its resourceVersion is still valid."""
        self.writes += 1
        name = f"item-{self.writes}"
        updated = api.call("PUT", f"{self.path}/{name}", self.cache[name] | {"data": {"a": "b"}})
        assert version_of(updated) > self.version
        return updated

    def recover(self, api):
        # An API server that is behind this version responds with 504.
        equal(api.status("GET", self.path, resourceVersion=self.version), 200)
        events = api.watch(self.path, self.version)
        updated = self.write(api)
        kind, item = next(events)
        if kind == "ERROR":
            equal(item["code"], 410)
            self.list(api)
            events = api.watch(self.path, self.version)
            updated = self.write(api)
            kind, item = next(events)
        equal((kind, item["metadata"]), ("MODIFIED", updated["metadata"]))
        self.list(api)


def objects(api, controller):
    paths = [controller.path, "/api/v1/namespaces", "/api/v1/services"]
    paths.append("/apis/scheduling.k8s.io/v1/priorityclasses")
    return [api.call("GET", path)["items"] for path in paths]


def check(cluster, controller, expected):
    with ApiServer(cluster) as api:
        equal(objects(api, controller), expected)
        controller.recover(api)
        return objects(api, controller)


def go_back(cluster, controller, expected):
    file = save(ETCD, cluster)
    cluster.terminate()
    restore(cluster, etcd_tool(ETCD), file, "--bump-revision=1000000000", "--mark-compacted")
    start(cluster, ETCD)
    check(cluster, controller, expected)


def swap(server):
    """The API server keeps running, since the addresses stay the same."""
    with Cluster(ETCD) as cluster:
        with ApiServer(cluster) as api:
            controller = Controller(api)
            expected = objects(api, controller)
            cluster.terminate()
            start(cluster, server, "--import-etcd-data")
            equal(objects(api, controller), expected)
            controller.recover(api)
            expected = objects(api, controller)
        go_back(cluster, controller, expected)


def snapshot(server):
    with Cluster(ETCD) as cluster:
        with ApiServer(cluster) as api:
            controller = Controller(api)
            expected = objects(api, controller)
        file = save(ETCD, cluster)
        cluster.terminate()
        restore(cluster, f"{server}ctl", file)
        start(cluster, server)
        go_back(cluster, controller, check(cluster, controller, expected))


def move(server):
    with Cluster(ETCD) as source, Cluster(server) as target:
        with moving_one_way(source, target), ApiServer(source) as api:
            controller = Controller(api)
            expected = objects(api, controller)
        go_back(target, controller, check(target, controller, expected))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--short", action="store_true", help="test only the swap")
    arguments = parser.parse_args()
    run_cases("migration", [swap] if arguments.short else [swap, snapshot, move], arguments.server)


if __name__ == "__main__":
    main()

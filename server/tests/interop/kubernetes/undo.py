"""A case of api.py: undo restores each kind of object. See also runbook.py."""

import json
from pathlib import Path

from apiserver import config_map, name_of, version_of
from launcher import b64, equal, eventually, run

NAMESPACE = "/api/v1/namespaces/shop"
MAPS = f"{NAMESPACE}/configmaps"
# Between them, these have each layout of keys: KIND, services/specs and GROUP/KIND.
OBJECTS = {
    MAPS: {"data": {"color": "blue"}},
    f"{NAMESPACE}/secrets": {"data": {"password": b64(b"\xff\0")}},
    f"{NAMESPACE}/services": {"spec": {"ports": [{"port": 80}]}},
    "/apis/example.org/v1/namespaces/shop/carts": {"apiVersion": "example.org/v1", "kind": "Cart"},
}


def define_carts(api):
    schema = {"openAPIV3Schema": {"type": "object"}}
    spec = {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"plural": "carts", "kind": "Cart"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": "carts.example.org"}, "spec": spec}
    api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    eventually("carts", lambda: api.status("GET", "/apis/example.org/v1/carts") == 200)


def delete_namespace(api):
    """Does what kubectl and then the namespace controller do."""
    terminating = api.call("DELETE", NAMESPACE)
    for collection in OBJECTS:
        api.call("DELETE", collection)
    api.call("PUT", f"{NAMESPACE}/finalize", terminating | {"spec": {"finalizers": []}})
    equal(api.status("GET", NAMESPACE), 404)


def contents(api):
    """The namespace and its objects, without the versions that a write must change."""
    objects = [api.call("GET", NAMESPACE)]
    for collection in OBJECTS:
        objects += api.call("GET", collection)["items"]
    for item in objects:
        del item["metadata"]["resourceVersion"]
    return objects


def undo_deleted_namespace(api, scale):
    def quoratectl(*arguments):
        program = Path(api.cluster.binary).with_name("quoratectl")
        flags = ["--endpoints", api.cluster.endpoints, "--command-timeout=60s", "--json"]
        return [json.loads(line) for line in run(program, *flags, *arguments).stdout.splitlines()]

    define_carts(api)
    api.config_maps("shop")
    others = api.config_maps("workshop")
    for collection, body in OBJECTS.items():
        api.call("POST", collection, body | {"metadata": {"name": "web"}})
    for n in range(10 * scale):
        api.call("POST", MAPS, config_map(f"extra-{n}"))
    before = contents(api)
    address = api.call("GET", f"{NAMESPACE}/services/web")["spec"]["clusterIP"]

    delete_namespace(api)
    api.call("POST", others, config_map("later"))
    revision = version_of(api.call("POST", others, config_map("shop")))
    api.cluster.call("kv/compaction", revision=revision)
    events = api.watch(MAPS, revision)

    changes = quoratectl("history", "/registry/namespaces/shop", "--keys-only")
    equal([change["type"] for change in changes], ["create", "update", "delete"])
    assert all(change["time"] for change in changes), changes
    patterns = ["--match=/registry/namespaces/shop", "--match=/registry/**/shop/*"]
    undo = ["undo", "/registry/", *patterns, f"--to={changes[1]['revision'] - 1}", "--yes"]
    summary = quoratectl(*undo)[-1]
    equal(summary["restored"], len(before))

    equal(contents(api), before)
    names = [name_of(item) for item in api.call("GET", MAPS)["items"]]
    added = [next(events) for _ in names]
    equal(sorted((kind, name_of(item)) for kind, item in added), [("ADDED", it) for it in names])
    equal(len({version_of(item) for _, item in added}), len(names))
    equal([name_of(item) for item in api.call("GET", others)["items"]], ["later", "shop"])
    # --until keeps what came later, such as the API server's Event about the Service.
    equal(quoratectl(*undo, f"--until={summary['until']}")[-1]["planned"], 0)

    # The API server reserves the Service's address again, and admits new objects.
    reserved = f"/apis/networking.k8s.io/v1/ipaddresses/{address}"
    eventually("the Service's address", lambda: api.status("GET", reserved) == 200)
    eventually("a new object", lambda: api.status("POST", MAPS, config_map("new")) == 201)
    api.call("PATCH", f"{MAPS}/web", {"data": {"color": "red"}})

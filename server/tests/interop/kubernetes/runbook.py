#!/usr/bin/env python3
"""Runs the runbook of docs/backup.md with kube-apiserver and kube-controller-manager.

Each trial deletes a chain of owners that ends in volume claims, and restores it. There are no
nodes, so the Pods stay pending.
"""

import json
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from apiserver import ApiServer, config_map, name_of
from launcher import (
    TIMEOUT,
    Cluster,
    Process,
    argument_parser,
    equal,
    eventually,
    new_directory,
    run,
)

LEASE = (
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
)
VOLUMES = "/api/v1/persistentvolumes"
RUNNING = "kube-controller-manager is running"
CONTROLLERS = """garbagecollector namespace serviceaccount deployment replicaset statefulset
    persistentvolume-binder pv-protection pvc-protection""".split()
SETS = 3
# The number of objects of each kind that a trial starts with.
KINDS = {
    "api/v1/configmaps": 2,
    "apis/apps/v1/deployments": 1,
    "apis/apps/v1/replicasets": 1,
    "apis/apps/v1/statefulsets": SETS,
    "api/v1/pods": SETS + 1,
    "api/v1/persistentvolumeclaims": SETS,
}


class ControllerManager(Process):
    def __init__(self, api):
        directory = new_directory()
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [
                {
                    "name": "it",
                    "cluster": {"server": api.url, "insecure-skip-tls-verify": True},
                }
            ],
            "users": [{"name": "it", "user": {"token": "token"}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "current-context": "it",
        }
        (directory / "kubeconfig").write_text(json.dumps(configuration))
        super().__init__(
            "kube-controller-manager",
            f"--kubeconfig={directory}/kubeconfig",
            f"--flex-volume-plugin-dir={directory}/plugins",
            "--secure-port=0",
            "--controllers=" + ",".join(CONTROLLERS),
            # On a busy machine, it would otherwise exit after a few slow renewals.
            "--leader-elect-lease-duration=120s",
            "--leader-elect-renew-deadline=110s",
        )


def collection(kind, namespace):
    group, plural = kind.rsplit("/", 1)
    return f"/{group}/namespaces/{namespace}/{plural}"


def owned_by(owner):
    reference = {key: owner[key] for key in ("apiVersion", "kind")}
    reference |= {key: owner["metadata"][key] for key in ("name", "uid")}
    return {"ownerReferences": [reference]}


def workload(name, owner, **spec):
    labels = {"app": name}
    template = {
        "metadata": {"labels": labels},
        "spec": {"containers": [{"name": "main", "image": "none"}]},
    }
    spec |= {"selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": name} | owned_by(owner), "spec": spec}


def create_chain(api, namespace):
    """root → release → a Deployment and StatefulSets → a ReplicaSet, Pods and volume claims."""
    maps = api.config_maps(namespace)
    release = api.call("POST", maps, config_map("release"))
    api.call(
        "POST",
        collection("apis/apps/v1/deployments", namespace),
        workload("web", release),
    )
    storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": namespace}
    for n in range(SETS):
        volume = storage | {
            "capacity": {"storage": "1Gi"},
            "hostPath": {"path": "/none"},
        }
        api.call(
            "POST", VOLUMES, {"metadata": {"name": f"{namespace}-{n}"}, "spec": volume}
        )
        claim = storage | {"resources": {"requests": {"storage": "1Gi"}}}
        spec = {
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        }
        sets = collection("apis/apps/v1/statefulsets", namespace)
        api.call("POST", sets, workload(f"db{n}", release, **spec))
    # An owner that is younger than its dependents is restored after them.
    root = api.call("POST", maps, config_map("root"))
    api.call("PATCH", f"{maps}/release", {"metadata": owned_by(root)})


def objects(api, namespace):
    return {
        kind: api.call("GET", collection(kind, namespace))["items"] for kind in KINDS
    }


def identities(api, namespace):
    """What must survive: each object's UID and owners, and each claim's volume."""
    return {
        (kind, name_of(item)): (
            item["metadata"]["uid"],
            item["metadata"].get("deletionTimestamp"),
            [owner["uid"] for owner in item["metadata"].get("ownerReferences", [])],
            item.get("spec", {}).get("volumeName"),
        )
        for kind, items in objects(api, namespace).items()
        for item in items
    }


def is_complete(api, namespace):
    found = objects(api, namespace)
    claims = found["api/v1/persistentvolumeclaims"]
    volumes = [api.call("GET", f"{VOLUMES}/{namespace}-{n}") for n in range(SETS)]
    return (
        {kind: len(items) for kind, items in found.items()} == KINDS
        and all(item["status"].get("phase") == "Bound" for item in claims + volumes)
        and all(claim["metadata"].get("ownerReferences") for claim in claims)
    )


def wait_for_collector(api, namespace):
    """Waits until the garbage collector has removed an orphan that is younger than all else."""
    maps = collection("api/v1/configmaps", namespace)
    gone = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "gone", "uid": "gone"},
    }
    api.call("POST", maps, {"metadata": {"name": "orphan"} | owned_by(gone)})
    eventually(
        "the collector", lambda: api.status("GET", f"{maps}/orphan") == 404, 3 * TIMEOUT
    )


def quoratectl(api, *arguments, succeeds=True):
    program = Path(api.cluster.binary).with_name("quoratectl")
    flags = ["--endpoints", api.cluster.endpoints, "--command-timeout=60s", "--json"]
    done = run(program, *flags, *arguments, succeeds=succeeds)
    return [json.loads(line) for line in done.stdout.splitlines()], done


def make_mistake(api, number):
    """Returns what was deleted, and the command that restores it."""
    namespace = f"shop{number}"
    create_chain(api, namespace)
    eventually(
        "the controllers' objects", lambda: is_complete(api, namespace), 3 * TIMEOUT
    )
    before = identities(api, namespace)

    # Odd trials delete the namespace, and even ones the root of the chain.
    if number % 2:
        path, key = (
            f"/api/v1/namespaces/{namespace}",
            f"/registry/namespaces/{namespace}",
        )
    else:
        path = collection("api/v1/configmaps", namespace) + "/root"
        key = f"/registry/configmaps/{namespace}/root"
    api.call("DELETE", path)
    eventually(
        "the deletion",
        lambda: api.status("GET", path) == 404 and not identities(api, namespace),
        3 * TIMEOUT,
    )
    changes, _ = quoratectl(api, "history", key, "--match", key, "--keys-only")
    equal(changes[0]["type"], "create")
    undo = ["undo", "/registry/", f"--to={changes[1]['revision'] - 1}"]
    undo += [
        f"--match=/registry/namespaces/{namespace}",
        f"--match=/registry/**/{namespace}/*",
    ]
    undo += ["--exclude=/registry/events/**"]
    _, warned = quoratectl(api, *undo, "--dry-run")
    assert RUNNING in warned.stderr, warned.stderr

    if number == 0:
        # Without their owner, the running collector is certain to delete the objects again.
        lines, failed = quoratectl(
            api, *undo, f"--exclude={key}", "--yes", succeeds=False
        )
        assert failed.returncode == 8 and lines[-1]["deletedAgain"] > 0, failed
        eventually("the second deletion", lambda: not identities(api, namespace))

    return before, undo


def restore(api, before, undo):
    lines, done = quoratectl(api, *undo, "--yes")
    assert RUNNING not in done.stderr and "already deleting" not in done.stderr, (
        done.stderr
    )
    assert lines[-1]["restored"] >= len(before), lines[-1]


def create_deletable_volume(api, namespace):
    """A claim whose volume has the reclaim policy Delete. Returns the volume's directory."""
    # The controller manager deletes only paths below /tmp.
    data = Path(tempfile.mkdtemp(dir="/tmp"))
    storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": namespace}
    volume = storage | {
        "capacity": {"storage": "1Gi"},
        "hostPath": {"path": str(data)},
        "persistentVolumeReclaimPolicy": "Delete",
    }
    api.config_maps(namespace)
    api.call("POST", VOLUMES, {"metadata": {"name": namespace}, "spec": volume})
    claims = collection("api/v1/persistentvolumeclaims", namespace)
    claim = storage | {"resources": {"requests": {"storage": "1Gi"}}}
    api.call("POST", claims, {"metadata": {"name": "data"}, "spec": claim})
    eventually(
        "a bound claim",
        lambda: api.call("GET", f"{claims}/data")["status"].get("phase") == "Bound",
        3 * TIMEOUT,
    )
    return data


def undo_namespace(api, namespace, succeeds):
    key = f"/registry/namespaces/{namespace}"
    changes, _ = quoratectl(api, "history", key, "--match", key, "--keys-only")
    undo = ["undo", "/registry/", f"--to={changes[1]['revision'] - 1}", "--yes", "--settle=0s"]
    patterns = [f"--match={key}", f"--match=/registry/**/{namespace}/*"]
    return quoratectl(api, *undo, *patterns, succeeds=succeeds)


def lose_a_volume(api):
    """The controller manager finishes one deletion. Returns the directory of a second volume."""
    lost, kept = (create_deletable_volume(api, name) for name in ("late", "early"))
    api.call("DELETE", "/api/v1/namespaces/late")
    eventually(
        "the volume's deletion", lambda: api.status("GET", f"{VOLUMES}/late") == 404, 3 * TIMEOUT
    )
    assert not lost.exists()
    return kept


def restore_volumes(api):
    """The controller manager has stopped just after it began the second deletion."""
    api.call("DELETE", "/api/v1/namespaces/early")
    api.call("DELETE", collection("api/v1/persistentvolumeclaims", "early"))
    lines, _ = undo_namespace(api, "early", succeeds=True)
    equal(lines[-1]["lostVolumes"], 0)
    lines, failed = undo_namespace(api, "late", succeeds=False)
    assert failed.returncode == 8 and "claim late/data" in failed.stderr, failed
    equal(lines[-1]["lostVolumes"], 1)


def run_trials(api, manager, numbers):
    """These trials share one restart of the controller manager."""
    with ThreadPoolExecutor(len(numbers) + 1) as pool:
        volumes = pool.submit(lose_a_volume, api) if 0 in numbers else None
        mistakes = list(pool.map(lambda number: make_mistake(api, number), numbers))
        kept = volumes and volumes.result()
        manager.stop(signal.SIGTERM)
        # Neither undo nor the next process need wait for the long Lease to end.
        api.call("PATCH", LEASE, {"spec": {"leaseDurationSeconds": 1}})
        volumes = volumes and pool.submit(restore_volumes, api)
        list(pool.map(lambda mistake: restore(api, *mistake), mistakes))
        if volumes:
            volumes.result()
    api.call("DELETE", LEASE)
    manager.start()
    for number, (before, _) in zip(numbers, mistakes, strict=True):
        namespace = f"shop{number}"
        wait_for_collector(api, namespace)
        eventually(
            "bound volumes", lambda namespace=namespace: is_complete(api, namespace)
        )
        equal(identities(api, namespace), before)
    if kept:
        wait_for_collector(api, "early")
        [claim] = objects(api, "early")["api/v1/persistentvolumeclaims"]
        assert "deletionTimestamp" not in claim["metadata"], claim
        equal(api.call("GET", f"{VOLUMES}/early")["status"]["phase"], "Bound")
        kept.rmdir()
    return [before for before, _ in mistakes]


def main():
    parser = argument_parser(__doc__)
    parser.add_argument(
        "--trials", type=int, default=20, help="how often to delete and restore"
    )
    parser.add_argument(
        "--together", type=int, default=1, help="trials that run at once"
    )
    arguments = parser.parse_args()
    with (
        Cluster(arguments.server, size=1) as cluster,
        ApiServer(cluster) as api,
        ControllerManager(api) as manager,
    ):
        restored = []
        while numbers := range(len(restored), arguments.trials)[: arguments.together]:
            started = time.monotonic()
            restored += run_trials(api, manager, numbers)
            print(
                f"ok trials {list(numbers)} ({time.monotonic() - started:.1f} s)",
                flush=True,
            )
        for number, before in enumerate(restored):
            equal(identities(api, f"shop{number}"), before)
        print(f"ok: none of {sum(map(len, restored))} objects was lost")


if __name__ == "__main__":
    main()

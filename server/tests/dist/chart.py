#!/usr/bin/env python3
"""Installs the Helm chart, and scales and damages its cluster under load."""

import argparse
import itertools
import json
import random
import re
import shutil
import ssl
import subprocess
import sys
import time

from sandbox import DIST, Image, artifact  # isort: skip

from kubelet import CORE, NAMESPACE, Kubernetes
from launcher import b64, equal, eventually, new_directory, request, run, run_cases

SET = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/quorate"


class Release:
    """The installed chart, with a client that writes new keys until the test ends."""

    # Seconds. The first is longer than a pod waits for its removal.
    timeout, write_interval = 120, 0.05

    def __init__(self, artifacts, kubernetes=None):
        self.chart = artifact(artifacts, "quorate-chart-*.tgz")
        self.kubernetes = kubernetes or Kubernetes(Image(artifacts))
        self.api, self.held = self.kubernetes.api, self.kubernetes.held
        self.acknowledged, self.tls = set(), None

    def helm(self, *values, chart=None, flags=(), **options):
        values = ["minReadySeconds=0", "flags.enable-v2=false", *values]
        command = ["upgrade", "--install", "--reuse-values", "quorate", chart or self.chart]
        # Some cases scale through the API, which then owns that field.
        command += ["--force-conflicts", *flags, *(f"--set={it}" for it in values)]
        return self.kubernetes.helm(*command, **options)

    def pod(self, ordinal):
        return self.kubernetes.pods.get(f"quorate-{ordinal}")

    def pods(self, suffix=r"\d+"):
        """The members' pods, or those with another suffix."""
        pods = [pod for pod in list(self.kubernetes.pods.values()) if not pod.is_gone]
        return [pod for pod in pods if re.fullmatch(f"quorate-{suffix}", pod.name)]

    def wait(self, what, probe):
        def checked():
            assert not self.kubernetes.errors, self.kubernetes.errors[0]
            return probe()

        return eventually(what, checked, self.timeout)

    def connect(self):
        directory = new_directory()
        for name, text in self.kubernetes.secret("quorate-root-tls").items():
            (directory / name).write_text(text)
        tls = ssl.create_default_context(cafile=directory / "ca.crt")
        tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        self.tls = tls

    def call(self, pod, path, **fields):
        """Calls one pod under the Service's name."""
        url, name = f"http://{pod.host.address}:2379/v3/{path}", f"quorate.{NAMESPACE}.svc"
        options = {"headers": {"Host": "quorate"}, "tls": self.tls, "server_name": name}
        return request("POST", url, fields, timeout=10, **options).ok().json()

    def start_writers(self):
        self.connect()
        for writer in "ab":
            self.kubernetes.spawn(lambda writer=writer: self.write_forever(writer))

    def write_forever(self, writer):
        for number in itertools.count():
            time.sleep(self.write_interval)
            key = b64(f"/load/{writer}/{number}")
            if ready := [pod for pod in self.pods() if pod.is_ready]:
                try:
                    self.call(random.choice(ready), "kv/put", key=key, value=key)
                except OSError:
                    continue
                self.acknowledged.add(key)

    def members(self, pod):
        """The IDs of the members by name, where a learner has the name `learner`."""
        members = self.call(pod, "cluster/member/list")["members"]
        return {"learner" if it.get("isLearner") else it.get("name"): it["ID"] for it in members}

    def settle(self, replicas, gone=()):
        """Waits for that many ready voters, none with an ID in `gone`, and checks all writes."""
        names = {f"quorate-{ordinal}" for ordinal in range(replicas)}

        def members():
            pods = self.pods()
            if {pod.name for pod in pods} != names or not all(pod.is_ready for pod in pods):
                return None
            first, *others = map(self.members, pods)
            is_settled = set(first) == names and not set(gone) & set(first.values())
            return is_settled and all(other == first for other in others) and first

        found = self.wait(f"{replicas} members", members)
        count = len(self.acknowledged)
        self.wait("more writes", lambda: len(self.acknowledged) > count + 5)
        expected = set(self.acknowledged)
        everything = {"key": b64("/load/"), "range_end": b64("/load0")}
        for pod in self.pods():
            rows = self.wait("a read", lambda pod=pod: self.call(pod, "kv/range", **everything))
            equal(expected - {it["key"] for it in rows["kvs"] if it["value"] == it["key"]}, set())
        return found

    def scale(self, replicas):
        """Like kubectl scale."""
        self.api.call("PATCH", f"{SET}/scale", {"spec": {"replicas": replicas}})

    def pause(self):
        self.helm("replicas=0")
        self.wait("all pods to stop", lambda: not self.pods(".*"))

    def delete_pods(self, *ordinals):
        pods = [self.pod(ordinal) for ordinal in ordinals]
        for pod in pods:
            self.api.call("DELETE", pod.path)
        self.wait("the pods to stop", lambda: all(pod.is_gone for pod in pods))

    def delete_claims(self, *ordinals):
        for ordinal in ordinals:
            self.api.status("DELETE", f"{CORE}/persistentvolumeclaims/data-quorate-{ordinal}")

    def crash(self, *ordinals, wipe=False):
        """Kills the containers, which stay down until their names leave `held`."""
        pods = [self.pod(ordinal) for ordinal in ordinals]
        self.held.update(pod.name for pod in pods)
        time.sleep(0.1)
        for pod in pods:
            pod.process.stop()
            for directory in pod.data.iterdir() if wipe else ():
                shutil.rmtree(directory)

    def expect(self, ordinal, text):
        def is_logged():
            pod = self.pod(ordinal)
            return pod and not pod.is_gone and text in pod.output()

        self.wait(f"pod {ordinal} to log {text!r}", is_logged)


def kept(before, after):
    """The ordinals of the pods that are still the same member."""
    return sorted(int(name[-1]) for name, _ in before.items() & after.items())


def install(release):
    release.helm()
    release.start_writers()
    release.settle(3)
    assert "quorate-2" in release.pod(0).execute("quoratectl", "status")


def enable_authentication(release):
    """The later cases show that membership changes need no credentials."""
    pod = release.pod(0)
    release.call(pod, "auth/user/add", name="root", options={"no_password": True})
    release.call(pod, "auth/role/add", name="root")
    release.call(pod, "auth/user/grant", user="root", role="root")
    release.call(pod, "auth/enable")
    assert release.call(pod, "auth/status")["enabled"]


def scale_to_five_and_back(release):
    before, first_pods = release.settle(3), release.pods()
    release.helm("replicas=5")
    equal(kept(before, release.settle(5)), [0, 1, 2])
    release.helm("replicas=3")
    equal(release.settle(3), before)
    equal(release.pods(), first_pods)
    for ordinal in 3, 4:
        assert "stopping without removal" not in release.pod(ordinal).output()


def wipe_the_first_volume(release):
    before = release.settle(3)
    release.crash(0, wipe=True)
    release.held.clear()
    equal(kept(before, release.settle(3, gone=[before["quorate-0"]])), [1, 2])


def restart_two_pods_at_once(release):
    before = release.settle(3)
    release.delete_pods(0, 2)
    equal(release.settle(3), before)


def roll_out_an_upgrade(release):
    before, old = release.settle(3), release.pods()
    release.helm("flags.quota-backend-bytes=4294967296", "http3=true")
    release.wait("the rollout", lambda: all(pod.is_gone for pod in old))
    equal(release.settle(3), before)


def back_up_continuously(release):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": "backups"}, "spec": spec}
    release.api.call("POST", f"{CORE}/persistentvolumeclaims", claim)
    values = "backup.to=/data/a,backup.claimName=backups,backup.flags.interval=200ms"
    release.helm("backup.enabled=true", values)
    pod = release.wait("the backup pod", lambda: release.pod("backup-0"))
    release.wait("a full backup", lambda: "storing changes" in pod.output())
    release.call(release.pod(0), "kv/put", key=b64("backed-up"), value=b64("yes"))
    release.helm("backup.enabled=false")
    # No garbage collector runs here.
    release.delete_pods("backup-0")
    ctl = release.kubernetes.image.rootfs / "usr/local/bin/quoratectl"
    file = new_directory() / "file"
    run(ctl, "backup", "extract", file, "--from", pod.data / "a", "--at", "latest")
    assert b"backed-up" in file.read_bytes()


def optional_resources_are_accepted(release):
    """The custom resources have no schema here, so only their metadata is validated."""
    for group, kind in [
        ("cert-manager.io", "Certificate"),
        ("monitoring.coreos.com", "PodMonitor"),
        ("monitoring.coreos.com", "PrometheusRule"),
    ]:
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "versions": [version | {"schema": {"openAPIV3Schema": schema}}],
        }
        definition = {"metadata": {"name": f"{kind.lower()}s.{group}"}, "spec": spec}
        release.api.call(
            "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition
        )
        path = f"/apis/{group}/v1/{kind.lower()}s"
        release.wait(kind, lambda path=path: release.api.status("GET", path) == 200)
    values = (
        "replicas=0,http3=true,networkPolicy.clientsFrom[0].podSelector.matchLabels.app=a,"
        "tls.client.source=existing,tls.client.secretName=a,"
        "tls.peer.source=cert-manager,tls.peer.issuerRef.name=a,"
        "monitoring.podMonitor=true,monitoring.prometheusRule=true,monitoring.dashboard=true,"
        "backup.enabled=true,backup.to=s3://a,backup.secretName=a,backup.serviceAccountName=a,"
        "monitoring.labels.release=a,nodeSelector.a=b,podLabels.a=b,podAnnotations.a=b,"
        "image.pullSecrets[0]=a,image.pullSecrets[1].name=b"
    )
    helm = release.kubernetes.helm
    helm("install", "other", release.chart, "--set", values)
    apps = f"/apis/apps/v1/namespaces/{NAMESPACE}"
    owners = {"": "statefulsets", "-backup": "statefulsets", "-rollout": "deployments"}
    for suffix, kind in owners.items():
        pod = release.api.call("GET", f"{apps}/{kind}/other-quorate{suffix}")["spec"]["template"]
        equal(pod["metadata"].get("annotations"), {"a": "b"})
        equal(pod["spec"]["imagePullSecrets"], [{"name": "a"}, {"name": "b"}])
    dashboard = release.api.call("GET", f"{CORE}/configmaps/other-quorate-dashboard")
    equal(dashboard["data"]["quorate.json"], (DIST / "dashboard.json").read_text())
    rules = f"/apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}/prometheusrules/other-quorate"
    groups = release.api.call("GET", rules)["spec"]["groups"]
    alerts = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    equal(len(alerts), (DIST / "alerts.yaml").read_text().count("- alert:"))
    helm("uninstall", "other")


def two_clusters_in_a_parent_chart(release):
    parent = new_directory()
    (parent / "charts").mkdir()
    shutil.copy(release.chart, parent / "charts")
    dependencies = [
        {"name": "quorate", "version": "*", "alias": alias, "condition": f"{alias}.enabled"}
        for alias in ("one", "two", "off")
    ]
    chart = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": dependencies}
    digest = "sha256:" + "0" * 64
    mount = {"name": "logs", "mountPath": "/logs"}
    common = {
        "enabled": True,
        "replicas": 0,
        "image": {"tag": "t", "digest": digest},
        "podAnnotations": {"port": 2381, "large": 12345678, "scrape": True},
        "podLabels": {"tier": 1},
        "service": {"annotations": {"timeout": 60}},
        "extraEnv": [{"name": "COUNT", "value": 0}],
        "extraEnvFrom": [{"secretRef": {"name": "more"}}],
        "extraVolumes": [{"name": "logs", "emptyDir": {}}],
        "extraVolumeMounts": [mount],
    }
    values = {
        "global": {"any": 1},
        "one": common | {"nameOverride": "etcd"},
        "two": common | {"fullnameOverride": "store"},
        "off": {"enabled": False},
    }
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    (parent / "values.yaml").write_text(json.dumps(values))
    release.kubernetes.helm("install", "app", parent)
    selector = "app.kubernetes.io/instance=app"
    sets = release.api.call("GET", SET.removesuffix("/quorate"), labelSelector=selector)["items"]
    equal([it["metadata"]["name"] for it in sets], ["app-etcd", "store"])
    assert sets[0]["spec"]["selector"] != sets[1]["spec"]["selector"]
    pod = sets[0]["spec"]["template"]
    equal(pod["metadata"]["annotations"], {"port": "2381", "large": "12345678", "scrape": "true"})
    [container] = pod["spec"]["containers"]
    equal(container["image"], f"localhost/quorate:t@{digest}")
    equal(container["env"][-1], {"name": "COUNT", "value": "0"})
    equal((container["envFrom"], container["volumeMounts"][-1]), (common["extraEnvFrom"], mount))
    release.kubernetes.helm("uninstall", "app")

    # A release name may contain both overrides, or leave no space for them.
    overrides = "--set=one.nameOverride=etcd,two.nameOverride=events,two.fullnameOverride="
    for name in ("etcd-events", "r" * 53):
        rendered = release.kubernetes.helm("template", name, parent, overrides).stdout
        names = set(re.findall(r"^kind: StatefulSet\nmetadata:\n  name: (.+)", rendered, re.M))
        assert len(names) == 2 and max(map(len, names)) <= 52, names


def large_numbers_keep_their_digits(release):
    """Helm reads the numbers in a file as floats."""
    number, file = 25920000, new_directory() / "values.json"
    mapping, resources = {"large": number}, {"limits": {"memory": number}}
    backup = {"enabled": True, "to": "s3://a", "flags": mapping, "resources": resources}
    values = dict.fromkeys(["flags", "podLabels", "podAnnotations", "nodeSelector"], mapping) | {
        "backup": backup,
        "extraEnv": [{"name": "LARGE", "value": number}],
        "image": {"pullSecrets": [number, {"name": number}]},
        "minReadySeconds": number,
        "monitoring": {"podMonitor": True, "dashboard": True, "labels": mapping},
        "podSecurityContext": {"runAsUser": number},
        "resources": resources,
        "rollout": {"resources": resources},
        "service": {"annotations": mapping},
        "tolerations": [{"tolerationSeconds": number}],
    }
    file.write_text(json.dumps(values))
    rendered = release.kubernetes.helm("template", release.chart, "--values", file).stdout
    equal((re.findall(r".*2\.592e.*", rendered), rendered.count(f"--large={number}")), ([], 2))


def notes_mention_a_missing_memory_limit(release):
    install = "install", "other", release.chart, "--dry-run=client"
    for value, is_mentioned in ("limits.memory=1Gi", False), ("limits.cpu=1", True):
        notes = release.kubernetes.helm(*install, f"--set=resources.{value}").stdout
        equal("no memory limit" in notes, is_mentioned)


def bad_values_are_refused(release):
    for value, error in [
        ("tls.peer.source=none", "peer URLs cannot change"),
        ("tls.client.source=existing", "needs a secretName"),
        ("backup.enabled=true,backup.to=/tmp", "backup.to must be"),
        ("tls.client.allowedHostname=a,tls.client.requireCertificate=false", "needs client cert"),
        ("tls.client.source=cert-manager,tls.client.issuerRef.name=a", "allowedHostname, or every"),
        ("image.digest=latest", "does not match pattern"),
        ("extraVolumes[0].name=data", 'the chart uses the name "data"'),
        ("extraVolumes[0].name=peer-tls", 'the chart uses the name "peer-tls"'),
        ("replica=5", "'replica' not allowed"),
    ]:
        refused = release.helm(value, succeeds=False)
        assert error in refused.stderr, refused


def evict_one_pod_at_a_time(release):
    def evict(ordinal):
        pod = release.pod(ordinal)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        return release.api.status("POST", f"{pod.path}/eviction", eviction)

    before, first = release.settle(3), release.pod(1)
    release.held.add(first.name)
    release.wait("an eviction", lambda: evict(1) == 201)
    release.wait("the pod to stop", lambda: first.is_gone)
    equal(evict(2), 429)
    release.held.clear()
    equal(release.settle(3), before)


def scale_up_onto_old_volumes_and_lose_two(release):
    release.scale(5)
    before = release.settle(5)
    assert not (release.pod(4).data / "current.removed").exists()
    release.delete_claims(0, 3)
    release.delete_pods(0, 3)
    after = release.settle(5, gone=[before["quorate-0"], before["quorate-3"]])
    equal(kept(before, after), [1, 2, 4])


def scale_down_past_the_quorum(release):
    """Five members become one, and the leader is among those that leave."""
    before = release.settle(5)
    for pod in release.pods():
        status = release.call(pod, "maintenance/status")
        if status["leader"] == before[pod.name]:
            release.call(pod, "maintenance/transfer-leadership", targetID=before["quorate-3"])
            break
    release.scale(1)
    equal(kept(before, release.settle(1)), [0])
    release.scale(3)
    release.settle(3)


def scale_down_a_crashed_pod(release):
    """The member does not learn of its removal until it is scaled up again."""
    before = release.settle(3)
    release.crash(2)
    release.scale(2)
    release.settle(2)
    release.held.clear()
    release.scale(3)
    equal(kept(before, release.settle(3, gone=[before["quorate-2"]])), [0, 1])


def scale_down_without_a_quorum(release):
    """Pod 2 cannot be removed and stops anyway. Scaling up again restores the quorum."""
    before, last = release.settle(3), release.pod(2)
    release.crash(0, 1)
    release.scale(2)
    release.wait("pod 2 to stop", lambda: last.is_gone)
    assert "stopping without removal" in last.output()
    release.scale(3)
    release.held.discard("quorate-0")
    release.wait("a quorum", lambda: release.pod(2).is_ready)
    release.held.clear()
    equal(release.settle(3), before)


def no_second_cluster_while_the_others_are_away(release):
    before = release.settle(3)
    release.pause()
    release.delete_claims(0)
    release.scale(1)
    release.expect(0, "may hold an earlier cluster")
    release.pause()
    release.held.update(["quorate-1", "quorate-2"])
    release.scale(3)
    release.expect(0, "does not respond, and may hold data")
    release.held.discard("quorate-1")
    release.expect(0, "which needs a quorum")
    assert not release.pod(0).is_ready
    release.held.clear()
    equal(kept(before, release.settle(3, gone=[before["quorate-0"]])), [1, 2])


def recover_from_a_lost_majority(release):
    before = release.settle(3)
    # Only the writes that have reached the survivor can be recovered.
    survived = set(release.acknowledged)
    release.call(release.pod(1), "kv/range", key=b64("any"))
    release.crash(0, 2, wipe=True)
    release.held.clear()
    release.expect(0, "which needs a quorum")
    release.pause()
    release.acknowledged &= survived
    release.delete_claims(0, 2)
    release.helm("replicas=3", "forceNewClusterOn=quorate-1")
    after, old = release.settle(3, gone=before.values()), release.pods()
    release.helm("forceNewClusterOn=")
    release.wait("the rollout", lambda: all(pod.is_gone for pod in old))
    equal(release.settle(3), after)
    # As after `helm rollback`.
    old = release.pods()
    release.helm("forceNewClusterOn=quorate-2")
    release.wait("the rollout", lambda: all(pod.is_gone for pod in old))
    equal(release.settle(3), after)
    old = release.pods()
    release.helm("forceNewClusterOn=")
    release.wait("the rollout", lambda: all(pod.is_gone for pod in old))
    release.settle(3)


def restore_a_backup(release):
    before, saved, pod = release.settle(3), set(release.acknowledged), release.pod(0)
    release.call(pod, "auth/disable")
    save = pod.container.command("quoratectl", "snapshot", "save", "-")
    backup = subprocess.run(save, stdout=subprocess.PIPE, check=True).stdout
    release.call(pod, "kv/put", key=b64("/after-the-backup"))
    restore = ["quoratectl", "snapshot", "restore", "-", "--data-dir", "/data/restored"]
    subprocess.run(pod.container.command(*restore), input=backup, check=True)
    release.pause()
    release.acknowledged &= saved
    release.delete_claims(1, 2, 3, 4)
    release.helm("replicas=3", "persistence.directory=restored")
    release.settle(3, gone=before.values())
    assert "kvs" not in release.call(release.pod(2), "kv/range", key=b64("/after-the-backup"))


def reinstall_without_tls(release):
    release.kubernetes.helm("uninstall", "quorate")
    # No garbage collector runs here.
    release.delete_pods(0, 1, 2)
    release.delete_claims(0, 1, 2)
    release.tls = None
    release.acknowledged.clear()
    release.helm("tls.client.source=none", "tls.peer.source=none")
    wipe_the_first_volume(release)


SHORT = [
    install,
    enable_authentication,
    scale_to_five_and_back,
    wipe_the_first_volume,
    restart_two_pods_at_once,
    back_up_continuously,
    optional_resources_are_accepted,
    two_clusters_in_a_parent_chart,
    large_numbers_keep_their_digits,
    notes_mention_a_missing_memory_limit,
    bad_values_are_refused,
]
LONG = [
    roll_out_an_upgrade,
    evict_one_pod_at_a_time,
    scale_up_onto_old_volumes_and_lose_two,
    scale_down_past_the_quorum,
    scale_down_a_crashed_pod,
    scale_down_without_a_quorum,
    no_second_cluster_while_the_others_are_away,
    recover_from_a_lost_majority,
    restore_a_backup,
    reinstall_without_tls,
]


def run_in_order(label, cases, release, logs):
    """Each case continues where the last one ended, so the first failure ends the test."""
    try:
        for case in cases:
            run_cases(label, [case], release)
    except SystemExit:
        for name, pod in sorted(release.kubernetes.pods.items()):
            print(f"--- {name}", *pod.output().splitlines()[-15:], sep="\n", file=sys.stderr)
        raise
    finally:
        for pod in release.kubernetes.all_pods if logs else ():
            for line in pod.output().splitlines():
                print(pod.name, line, file=logs)
    assert not release.kubernetes.errors, release.kubernetes.errors[0]
    print(f"{label}: {len(release.acknowledged)} acknowledged writes in the last cluster")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", help="the output of server/dist/build")
    parser.add_argument("--short", action="store_true", help="leave out the slow cases")
    parser.add_argument("--logs", type=argparse.FileType("w"), help="a file for all pods' logs")
    arguments = parser.parse_args()
    cases = SHORT if arguments.short else SHORT + LONG
    run_in_order("chart", cases, Release(arguments.artifacts), arguments.logs)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Runs the manual's kubeadm recipe: a stacked control plane whose static etcd pods use the image.

kubeadm's phases write the certificates and manifests, and change the membership. This test stands
in for the kubelet: it runs each manifest's command, probes it, and creates its mirror pod.
"""

import argparse
import json
import re
import shutil
import ssl
from pathlib import Path

from sandbox import DIST, Container, Host, Image  # isort: skip

import yaml
from launcher import TIMEOUT, Process, equal, eventually, new_directory, request, run, run_cases

VERSION = run("kubeadm", "version", "--output=short").stdout.strip().split("-")[0]
ADMIN = "/etc/kubernetes/super-admin.conf"
SHARED = ["ca.crt", "ca.key", "sa.key", "sa.pub", "front-proxy-ca.crt", "front-proxy-ca.key"]
SHARED += ["etcd/ca.crt", "etcd/ca.key"]


class Node:
    def __init__(self, image):
        self.image, self.host, self.root = image, Host(), new_directory()
        self.name, self.etcd = self.host.name, None
        self.url = f"https://{self.host.address}:6443"
        self.pki = self.root / "etc/kubernetes/pki"
        self.registration = {"name": self.name, "criSocket": "unix:///run/absent.sock"}
        self.endpoint = {"advertiseAddress": self.host.address}
        (self.root / "tmp").mkdir()

    def configure(self, **kinds):
        header = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        documents = [header | {"kind": kind} | fields for kind, fields in kinds.items()]
        (self.root / "kubeadm.yaml").write_text(yaml.safe_dump_all(documents))

    def kubeadm(self, arguments, *flags):
        flags = flags or ["--config=/kubeadm.yaml"]
        return [*self.host.enter, "kubeadm", f"--rootfs={self.root}", *arguments.split(), *flags]

    def manifest(self, name):
        path = self.root / f"etc/kubernetes/manifests/{name}.yaml"
        return eventually(path.name, lambda: yaml.safe_load(path.read_text()))

    def start_etcd(self):
        spec = self.manifest("etcd")["spec"]
        [self.definition] = spec["containers"]
        equal(self.definition["image"], f"registry.example.com/quorate/etcd:{self.image.version}")
        paths = {it["name"]: self.root / it["hostPath"]["path"][1:] for it in spec["volumes"]}
        mounts = {it["mountPath"]: paths[it["name"]] for it in self.definition["volumeMounts"]}
        image = self.image
        self.container = Container(self.host, image.rootfs, image.environment, mounts, image.user)
        self.etcd = Process(*self.container.command(*self.definition["command"]))

    def wait_for_probes(self):
        ports = {it["name"]: it["containerPort"] for it in self.definition.get("ports", [])}
        for kind in "startupProbe", "livenessProbe", "readinessProbe":
            probe = self.definition[kind]["httpGet"]
            url = f"http://{probe['host']}:{ports.get(probe['port'], probe['port'])}{probe['path']}"
            curl = [*self.host.enter, "curl", "--fail", "--max-time", "10", url]
            self.etcd.until(kind, lambda curl=curl: run(*curl, succeeds=None).returncode == 0)

    def start_apiserver(self):
        [definition] = self.manifest("kube-apiserver")["spec"]["containers"]
        command = [it.replace("=/etc/", f"={self.root}/etc/") for it in definition["command"]]
        self.apiserver = Process(*self.host.enter, *command)

    def etcdctl(self, *arguments):
        pki = "/etc/kubernetes/pki/etcd"
        flags = [f"--cacert={pki}/ca.crt", f"--cert={pki}/peer.crt", f"--key={pki}/peer.key"]
        flags += ["--endpoints=https://127.0.0.1:2379", "--command-timeout=60s"]
        return run(*self.container.command("quoratectl", *flags, *arguments)).stdout


class ControlPlane:
    def __init__(self, artifacts):
        image = Image(artifacts)
        image.version = image.name.split(":")[1]
        self.nodes = [Node(image) for _ in range(3)]
        self.first, self.tls = self.nodes[0], None

    def log_in(self):
        [user] = yaml.safe_load((self.first.root / ADMIN[1:]).read_text())["users"]
        pair = new_directory() / "pair"
        encoded = [user["user"][f"client-{part}-data"] for part in ("certificate", "key")]
        pair.write_text("".join(run("base64", "-d", input=it).stdout for it in encoded))
        self.tls = ssl.create_default_context(cafile=self.first.pki / "ca.crt")
        self.tls.load_cert_chain(pair)

    def call(self, path, body=None, node=None):
        url = (node or self.first).url + path
        return request("POST" if body else "GET", url, body, tls=self.tls).ok().text

    def mirror(self, node, name="etcd"):
        """kubeadm finds the members through the annotations of these pods."""
        pod = node.manifest(name)
        pod["metadata"]["name"] = f"{name}-{node.name}"
        pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "mirror"
        pod["spec"]["nodeName"] = node.name
        eventually("the mirror pod", lambda: self.call("/api/v1/namespaces/kube-system/pods", pod))

    def voters(self):
        members = json.loads(self.first.etcdctl("member", "list", "--json"))["members"]
        return sorted(it.get("name", "") for it in members if not it.get("isLearner"))


def init(plane):
    node, manual = plane.first, Path(DIST, "../../docs/kubernetes.md").read_text()
    recipe = yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", manual)[1])
    node.configure(
        InitConfiguration={
            "nodeRegistration": node.registration,
            "localAPIEndpoint": node.endpoint,
        },
        ClusterConfiguration=recipe
        | {
            "kubernetesVersion": VERSION,
            "controlPlaneEndpoint": node.url.removeprefix("https://"),
            "encryptionAlgorithm": "ECDSA-P256",
        },
    )
    for phase in "certs all", "kubeconfig super-admin", "etcd local", "control-plane apiserver":
        run(*node.kubeadm(f"init phase {phase}"))
    node.start_etcd()
    node.wait_for_probes()
    node.start_apiserver()
    plane.log_in()
    eventually("kube-apiserver", lambda: plane.call("/readyz"), 3 * TIMEOUT)
    flags = ["--config=/kubeadm.yaml", f"--kubeconfig={ADMIN}"]
    for phase in "upload-config all", "bootstrap-token":
        run(*node.kubeadm(f"init phase {phase}", *flags))
    plane.mirror(node)


def join(plane):
    for node in plane.nodes[1:]:
        (node.pki / "etcd").mkdir(parents=True)
        for name in SHARED:
            shutil.copy(plane.first.pki / name, node.pki / name)
        for name in "super-admin.conf", "admin.conf":
            shutil.copy(plane.first.root / ADMIN[1:], node.pki.parent / name)
        node.configure(
            JoinConfiguration={
                "nodeRegistration": node.registration,
                "controlPlane": {"localAPIEndpoint": node.endpoint},
                "timeouts": {"discovery": "20s", "etcdAPICall": "60s", "kubernetesAPICall": "20s"},
                "discovery": {"file": {"kubeConfigPath": ADMIN}},
            }
        )
        run(*node.kubeadm("join phase control-plane-prepare certs"))
        run(*node.kubeadm("join phase control-plane-prepare control-plane"))
        # This adds a learner, writes the manifest, waits for the member and promotes it.
        with Process(*node.kubeadm("join phase etcd-join")) as joining:
            node.start_etcd()
            equal(joining.child.wait(2 * TIMEOUT), 0)
        node.wait_for_probes()
        plane.mirror(node)
    equal(plane.voters(), [node.name for node in plane.nodes])


def serve_without_the_first_node(plane):
    first, second, _ = plane.nodes
    path = "/api/v1/namespaces/default/configmaps"
    plane.call(path, {"metadata": {"name": "before"}})
    second.start_apiserver()
    first.etcd.stop()
    eventually("a read", lambda: plane.call(f"{path}/before", node=second), 3 * TIMEOUT)
    eventually("a write", lambda: plane.call(path, {"metadata": {"generateName": "a"}}, second))
    first.etcd.start()
    first.wait_for_probes()


def reset(plane):
    last = plane.nodes[-1]
    # Without what a kubelet would have created, kubeadm skips the removal.
    socket = last.registration["criSocket"]
    annotations = {"kubeadm.alpha.kubernetes.io/cri-socket": socket}
    plane.call("/api/v1/nodes", {"metadata": {"name": last.name, "annotations": annotations}})
    plane.mirror(last, "kube-apiserver")
    instance = last.root / "var/lib/kubelet/instance-config.yaml"
    instance.parent.mkdir(parents=True, exist_ok=True)
    header = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
    instance.write_text(yaml.safe_dump(header | {"containerRuntimeEndpoint": socket}))
    named = ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', last.name]
    done = run(*named, *last.kubeadm("reset phase remove-etcd-member", f"--kubeconfig={ADMIN}"))
    assert "No kubeadm config" not in done.stderr, done.stderr
    equal(last.etcd.child.wait(TIMEOUT), 0)
    equal(plane.voters(), [node.name for node in plane.nodes[:-1]])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", help="the output of server/dist/build")
    plane = ControlPlane(parser.parse_args().artifacts)
    for case in init, join, serve_without_the_first_node, reset:
        run_cases("kubeadm", [case], plane)


if __name__ == "__main__":
    main()

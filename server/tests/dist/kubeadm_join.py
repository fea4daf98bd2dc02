"""Further control plane nodes, on which only kubeadm's phases for etcd run.

Each is a network namespace, because more VMs would take too long. This module stands in for their
kubelets: it runs the command of the manifest, probes it, and creates the mirror pods.
"""

import json
import time

from sandbox import Container, Host  # isort: skip

import yaml
from kubeadm_node import KUBEADM, TIMEOUT
from launcher import Process, equal, new_directory, run

ADMIN = "/etc/kubernetes/admin.conf"
SOCKET = "unix:///run/absent.sock"
# What `--upload-certs` would bring.
SHARED = ["ca.crt", "ca.key", "sa.key", "sa.pub", "front-proxy-ca.crt", "front-proxy-ca.key"]
SHARED += ["etcd/ca.crt", "etcd/ca.key"]


class JoiningNode:
    """`first` is the VM."""

    def __init__(self, first, image):
        self.first, self.image = first, image
        self.host, self.root = Host(), new_directory()
        self.name, self.member = self.host.name, None
        (self.root / "tmp").mkdir()
        for path in ADMIN, *(f"/etc/kubernetes/pki/{name}" for name in SHARED):
            self.write(path, first.guest.sh(f"cat {path}"))
        config = KUBEADM | {
            "kind": "JoinConfiguration",
            "nodeRegistration": {"name": self.name, "criSocket": SOCKET},
            "controlPlane": {"localAPIEndpoint": {"advertiseAddress": self.host.address}},
            "discovery": {"file": {"kubeConfigPath": ADMIN}},
        }
        self.write("/kubeadm.yaml", yaml.safe_dump(config))
        self.write("/etc/hosts", run("cat", "/etc/hosts").stdout)

    def join(self):
        # The VM's clock has fallen behind, so the new certificates would not be valid there yet.
        self.first.guest.sh(f"date --set @{time.time()}")
        for phase in "certs", "control-plane":
            run(*self.kubeadm(f"join phase control-plane-prepare {phase} --config /kubeadm.yaml"))
        # This adds a learner, writes the manifest, waits for the member and promotes it.
        with Process(*self.kubeadm("join phase etcd-join --config /kubeadm.yaml")) as joining:
            self.start_member(joining.until("the manifest", lambda: self.manifest("etcd"), TIMEOUT))
            equal(joining.child.wait(TIMEOUT), 0)
        self.wait_for_probes()
        self.register()

    def reset(self):
        # Without this file, which a kubelet would have, kubeadm skips the removal.
        config = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
        config["containerRuntimeEndpoint"] = SOCKET
        self.write("/var/lib/kubelet/instance-config.yaml", yaml.safe_dump(config))
        named = ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', self.name]
        done = run(*named, *self.kubeadm(f"reset phase remove-etcd-member --kubeconfig {ADMIN}"))
        assert "No kubeadm config" not in done.stderr, done.stderr
        equal(self.member.child.wait(TIMEOUT), 0)

    def write(self, path, text):
        file = self.root / path[1:]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def kubeadm(self, arguments):
        return [*self.host.enter, "kubeadm", f"--rootfs={self.root}", *arguments.split()]

    def manifest(self, name):
        return yaml.safe_load((self.root / f"etc/kubernetes/manifests/{name}.yaml").read_text())

    def start_member(self, pod):
        image, [definition] = self.image, pod["spec"]["containers"]
        volumes = pod["spec"]["volumes"]
        paths = {it["name"]: self.root / it["hostPath"]["path"][1:] for it in volumes}
        mounts = {it["mountPath"]: paths[it["name"]] for it in definition["volumeMounts"]}
        container = Container(self.host, image.rootfs, image.environment, mounts, image.user)
        # The VM's heartbeats are as slow as its clock.
        command = *definition["command"], "--election-timeout=20000"
        self.member = Process(*container.command(*command))

    def wait_for_probes(self):
        [definition] = self.manifest("etcd")["spec"]["containers"]
        ports = {it["name"]: it["containerPort"] for it in definition["ports"]}
        for kind in "startupProbe", "livenessProbe", "readinessProbe":
            probe = definition[kind]["httpGet"]
            url = f"http://{probe['host']}:{ports[probe['port']]}{probe['path']}"
            curl = [*self.host.enter, "curl", "--fail", "--max-time", "10", url]
            self.member.until(kind, lambda curl=curl: run(*curl, succeeds=None).returncode == 0)

    def register(self):
        """kubeadm finds the members through the annotations of these objects."""
        annotations = {"kubeadm.alpha.kubernetes.io/cri-socket": SOCKET}
        metadata = {"name": self.name, "annotations": annotations}
        objects = [{"apiVersion": "v1", "kind": "Node", "metadata": metadata}]
        for name in "etcd", "kube-apiserver":
            pod = self.manifest(name)
            pod["metadata"]["name"] = f"{name}-{self.name}"
            pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "mirror"
            pod["spec"]["nodeName"] = self.name
            objects.append(pod)
        for it in objects:
            self.first.kubectl("create", "--validate=false", "-f", "-", input=json.dumps(it))

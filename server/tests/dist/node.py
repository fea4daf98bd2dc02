#!/usr/bin/env python3
"""Follows the manual's instructions for kubeadm and the chart, with containerd and a kubelet.

Those two run in the VM. The control plane and the registry run outside it, because an emulated
CPU that also runs kube-apiserver misses its deadlines, and `kubeadm init` does not finish.
"""

import json
import os
import re
import shutil
import time
from types import SimpleNamespace

from sandbox import GATEWAY, Image, artifact, ip  # isort: skip

import yaml
from chart import Release, kept
from guest import ADDRESS, HOST, TIMEOUT, Guest, manual, parse_arguments, select
from interop.kubernetes.apiserver import ApiServer, config_map, name_of
from kubeadm import VERSION
from kubelet import API_ADDRESS, CORE, Kubernetes
from launcher import Process, equal, new_directory, run, run_cases

REGISTRY = "registry.example.com"
POD_NETWORK = "10.245.0.0/24"
CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{REGISTRY}/pause:1"
cni.bin_dir = "/usr/lib/cni"
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
containerd.runtimes.runc.options = {{BinaryName = "crun", SystemdCgroup = true}}
"""
BRIDGE = {"type": "bridge", "isDefaultGateway": True}
BRIDGE["ipam"] = {"type": "host-local", "subnet": POD_NETWORK}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "systemd",
    "clusterDNS": [GATEWAY],
    "clusterDomain": "cluster.local",
    "makeIPTablesUtilChains": False,
    "runtimeRequestTimeout": "10m",
    "staticPodPath": "/etc/kubernetes/manifests",
}


class ControlPlane(Kubernetes):
    api_flags = ["--kubelet-preferred-address-types=InternalIP"]
    controller_flags = ["--node-monitor-grace-period=10m"]

    def follow_pods(self):
        while True:
            pods = {}
            for resource in self.api.call("GET", f"{CORE}/pods")["items"]:
                status = resource["status"]
                conditions = {it["type"]: it["status"] for it in status.get("conditions", [])}
                is_deleted = "deletionTimestamp" in resource["metadata"]
                pods[name_of(resource)] = SimpleNamespace(
                    name=name_of(resource),
                    uid=resource["metadata"]["uid"],
                    image=resource["spec"]["containers"][0]["image"],
                    host=SimpleNamespace(address=status.get("podIP")),
                    is_ready=conditions.get("Ready") == "True" and not is_deleted,
                    is_gone=False,
                )
            self.pods = pods
            time.sleep(1)


class Site(Release):
    """The registry, the control plane and the node."""

    timeout, write_interval = TIMEOUT, 2

    def __init__(self, arguments):
        image, self.directory = Image(arguments.artifacts), new_directory()
        super().__init__(arguments.artifacts, ControlPlane(image))
        self.version = image.name.split(":")[1]
        for path in self.chart, artifact(arguments.artifacts, "*.oci.tar"):
            (self.directory / path.name).symlink_to(path)
        self.start_registry(arguments.tree)
        kubeconfig = f"--kubeconfig={self.kubernetes.kubeconfig}"
        Process("kube-scheduler", kubeconfig, "--leader-elect=false", "--secure-port=0")
        self.start_node(arguments.tree)

    def sh(self, script, **options):
        """Runs a script on the operator's workstation."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        environment |= {"KUBECONFIG": self.kubernetes.kubeconfig, "SSL_CERT_FILE": "registry.crt"}
        return run("bash", "-ec", script, cwd=self.directory, env=environment, **options).stdout

    def start_registry(self, tree):
        storage = {"filesystem": {"rootdirectory": str(new_directory())}}
        tls = {"certificate": "registry.crt", "key": "registry.key"}
        config = {"version": "0.1", "storage": storage, "http": {"addr": f"{HOST}:443", "tls": tls}}
        (self.directory / "registry.yaml").write_text(yaml.safe_dump(config))
        self.sh(f"""
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={REGISTRY} -out registry.crt \\
                -keyout registry.key -addext subjectAltName=DNS:{REGISTRY}
            printf '127.0.0.1 localhost\\n{HOST} {REGISTRY}\\n' >hosts
            mount --bind hosts /etc/hosts
            tar -cf pause.tar -C {tree}/usr/bin catatonit
            umoci init --layout pause; umoci new --image pause:1
            umoci raw add-layer --image pause:1 pause.tar
            umoci config --image pause:1 --config.entrypoint /catatonit --config.entrypoint=-P
        """)
        serve = "env", "-C", self.directory, "docker-registry", "serve", "registry.yaml"
        Process(*serve).expect("listening on")
        self.sh(f"skopeo copy oci:pause:1 docker://{REGISTRY}/pause:1")
        copy = manual("installation", "Container image").splitlines()[-1]
        self.sh(f"{copy}; {copy}-next; {manual('kubernetes', 'kubeadm')}")

    def start_node(self, tree):
        """The VM reaches the API server at its Service's address."""
        forward = f"ip daddr {API_ADDRESS} tcp dport 443 dnat to :{self.kubernetes.api_port}"
        chain = f"chain api {{ type nat hook prerouting priority -100; {forward}; }}"
        run("nft", "-f", "-", input=f"table ip nat {{\n{chain}\n}}\n")
        ip(f"route add {POD_NETWORK} via {ADDRESS}")
        access = json.loads(self.kubernetes.kubeconfig.read_text())
        server = {"server": f"https://{API_ADDRESS}", "certificate-authority": "/root/api.crt"}
        access["clusters"][0]["cluster"] = server
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE]}
        files = {
            "/usr/bin/kubelet": shutil.which("kubelet"),
            "/root/api.crt": self.kubernetes.ca_file,
            "/etc/ssl/certs/registry.pem": self.directory / "registry.crt",
        }
        for path, text in {
            "/root/kubeconfig": json.dumps(access),
            "/root/kubelet.yaml": json.dumps(KUBELET),
            "/etc/cni/net.d/00-pods.conflist": json.dumps(network),
            "/etc/containerd/config.toml": CONTAINERD,
        }.items():
            files[path] = new_directory() / "file"
            files[path].write_text(text)
        self.guest = Guest(tree, files)
        self.guest.sh(f"""
            mkdir -p /etc/kubernetes/manifests /volumes/{{0..3}}
            systemd-run --unit runtime -p Type=notify -p Delegate=yes containerd
            systemd-run --unit kubelet kubelet --node-ip {ADDRESS} --housekeeping-interval 10m \\
                --kubeconfig /root/kubeconfig --config /root/kubelet.yaml
        """)
        term = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["guest"]}
        for number in range(4):
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "8Gi"},
                "local": {"path": f"/volumes/{number}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
            }
            volume = {"metadata": {"name": f"volume{number}"}, "spec": spec}
            self.api.call("POST", "/api/v1/persistentvolumes", volume)

    def wait(self, what, probe):
        try:
            return super().wait(what, probe)
        except AssertionError as error:
            error.add_note(self.sh("kubectl get pods,events --all-namespaces"))
            error.add_note(self.guest.sh("journalctl --lines 30"))
            raise

    def install(self):
        """Installs the chart, unless an earlier case has. Returns the members."""
        if not self.tls:
            install, *commands = manual("helm", "Helm chart").splitlines()
            self.sh(f"{install} --set flags.election-timeout=10000,flags.heartbeat-interval=1000")
            self.start_writers()
            self.settle(3)
            slow = "etcdctl --dial-timeout 60s --command-timeout 60s"
            assert "quorate-2" in self.sh("\n".join(commands).replace("etcdctl", slow))
        return self.settle(3)

    def runs(self, tag):
        pods = self.pods()
        return len(pods) == 3 and all(it.is_ready and it.image.endswith(tag) for it in pods)


def static_pod_of_kubeadm(site):
    root, guest = new_directory(), site.guest
    recipe = yaml.safe_load(manual("kubernetes", "kubeadm", 1))
    recipe |= {"kubernetesVersion": VERSION, "encryptionAlgorithm": "ECDSA-P256"}
    node = {"apiVersion": recipe["apiVersion"], "kind": "InitConfiguration"}
    node["localAPIEndpoint"] = {"advertiseAddress": ADDRESS}
    node["nodeRegistration"] = {"name": "guest", "criSocket": "unix:///run/absent.sock"}
    (root / "kubeadm.yaml").write_text(yaml.safe_dump_all([recipe, node]))
    for phase in "certs all", "etcd local":
        site.sh(f"kubeadm --rootfs {root} init phase {phase} --config /kubeadm.yaml")
    for path in [*root.glob("etc/kubernetes/pki/etcd/*"), *root.glob("**/etcd.yaml")]:
        target = path.relative_to(root)
        guest.sh(f"echo '{path.read_text()}' | install -D -m 600 /dev/stdin /{target}")

    def is_ready():
        pods = site.api.call("GET", "/api/v1/namespaces/kube-system/pods")["items"]
        return any(it["ready"] for pod in pods for it in pod["status"].get("containerStatuses", []))

    try:
        site.wait("the static pod", is_ready)
        check = manual("kubernetes", "kubeadm", 2).replace("NODE", "guest").strip()
        assert "guest" in site.sh(f"{check} --dial-timeout 60s --command-timeout 60s")
        pki = root / "etc/kubernetes/pki"
        with ApiServer(
            SimpleNamespace(endpoints=f"https://{ADDRESS}:2379"),
            f"--etcd-cafile={pki}/etcd/ca.crt",
            f"--etcd-certfile={pki}/apiserver-etcd-client.crt",
            f"--etcd-keyfile={pki}/apiserver-etcd-client.key",
        ) as api:
            path = api.config_maps("test")
            written = api.call("POST", path, config_map("written"))
            equal(api.call("GET", f"{path}/written"), written)
    finally:
        guest.sh("rm /etc/kubernetes/manifests/etcd.yaml")


def upgrade_and_roll_back(site):
    members, tag = site.install(), f"{site.version}-next"
    upgrade, _, status, logs = manual("helm", "Upgrade").splitlines()
    site.sh(upgrade.replace("TAG --wait", tag))
    both = re.compile("(?s)(?=.*another revision).*(waiting for|replacing) the pod")
    site.wait("the rollout pods' logs", lambda: both.match(site.sh(logs, succeeds=None)))
    site.sh(status)
    # `site.pods` lags behind the API server.
    site.sh("kubectl wait --for condition=Ready --timeout 0 pod/quorate-{0,1,2}")
    site.wait("the new pods", lambda: site.runs(tag))
    equal(site.settle(3), members)
    site.sh("helm rollback quorate")
    site.wait("the rollback", lambda: site.runs(site.version))
    equal(site.settle(3), members)


def delete_a_pod(site):
    members, old = site.install(), site.pod(0)
    site.sh("kubectl delete pod quorate-0")
    site.wait("the new pod", lambda: (pod := site.pod(0)) and pod.uid != old.uid)
    equal(site.settle(3), members)


def delete_a_volume(site):
    members = site.install()
    site.sh(manual("helm", "Scale and replace members").splitlines()[-1])
    equal(kept(members, site.settle(3, gone=[members["quorate-1"]])), [0, 2])


CASES = [static_pod_of_kubeadm, upgrade_and_roll_back, delete_a_pod, delete_a_volume]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    site = Site(arguments)
    run_cases("node", select(CASES, arguments.only), site)
    print(f"node: {len(site.acknowledged)} acknowledged writes")

#!/usr/bin/env python3
"""Follows the manual's instructions for the chart, with containerd and a kubelet.

Those two run in the VM. The control plane and the registry run outside it, which is much faster.
"""

import json
import os
import re
import shutil
import time
from types import SimpleNamespace

from sandbox import GATEWAY, Image, artifact, ip  # isort: skip

from chart import Release, kept
from guest import ADDRESS, TIMEOUT, Guest, manual, parse_arguments, select
from interop.kubernetes.apiserver import name_of
from kubelet import API_ADDRESS, CORE, Kubernetes
from launcher import Process, equal, new_directory, run, run_cases
from registry import POD_NETWORK, Registry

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
        self.registry = Registry(arguments.tree)
        copy = manual("installation", "Container image").splitlines()[-1]
        self.sh(f"{copy}; {copy}-next")
        kubeconfig = f"--kubeconfig={self.kubernetes.kubeconfig}"
        Process("kube-scheduler", kubeconfig, "--leader-elect=false", "--secure-port=0")
        self.start_node(arguments.tree)

    def sh(self, script, **options):
        """Runs a script on the operator's workstation."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory)}
        environment["KUBECONFIG"] = self.kubernetes.kubeconfig
        environment["SSL_CERT_FILE"] = self.registry.certificate
        return run("bash", "-ec", script, cwd=self.directory, env=environment, **options).stdout

    def start_node(self, tree):
        """The VM reaches the API server at its Service's address."""
        forward = f"ip daddr {API_ADDRESS} tcp dport 443 dnat to :{self.kubernetes.api_port}"
        chain = f"chain api {{ type nat hook prerouting priority -100; {forward}; }}"
        run("nft", "-f", "-", input=f"table ip nat {{\n{chain}\n}}\n")
        ip(f"route add {POD_NETWORK} via {ADDRESS}")
        access = json.loads(self.kubernetes.kubeconfig.read_text())
        server = {"server": f"https://{API_ADDRESS}", "certificate-authority": "/root/api.crt"}
        access["clusters"][0]["cluster"] = server
        files = self.registry.node_files() | {
            "/usr/bin/kubelet": shutil.which("kubelet"),
            "/root/api.crt": self.kubernetes.ca_file,
            "/root/kubeconfig": json.dumps(access).encode(),
            "/root/kubelet.yaml": json.dumps(KUBELET).encode(),
        }
        self.guest = Guest(tree, files)
        self.guest.sh(f"""
            mkdir -p /volumes/{{0..3}}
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
            install, *commands = manual("kubernetes", "Helm chart").splitlines()
            self.sh(f"{install} --set flags.election-timeout=10000,flags.heartbeat-interval=1000")
            self.start_writers()
            self.settle(3)
            slow = "etcdctl --dial-timeout 60s --command-timeout 60s"
            assert "quorate-2" in self.sh("\n".join(commands).replace("etcdctl", slow))
        return self.settle(3)

    def runs(self, tag):
        pods = self.pods()
        return len(pods) == 3 and all(it.is_ready and it.image.endswith(tag) for it in pods)


def upgrade_and_roll_back(site):
    members, tag = site.install(), f"{site.version}-next"
    upgrade, _, status, logs = manual("kubernetes", "Upgrade").splitlines()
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
    site.sh(manual("kubernetes", "Scale and replace members").splitlines()[-1])
    equal(kept(members, site.settle(3, gone=[members["quorate-1"]])), [0, 2])


CASES = [upgrade_and_roll_back, delete_a_pod, delete_a_volume]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    site = Site(arguments)
    run_cases("node", select(CASES, arguments.only), site)
    print(f"node: {len(site.acknowledged)} acknowledged writes")

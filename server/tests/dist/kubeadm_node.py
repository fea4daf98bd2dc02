"""A VM that is ready for `kubeadm init`, with a registry of images built from local programs.

The VM's clock counts instructions, one per nanosecond. Its programs therefore see a slow but steady
machine, however slow the emulation is, and meet their default timeouts.
"""

import itertools
import json
import os
import re
import shutil
import socket
import time
from pathlib import Path

from sandbox import artifact  # isort: skip

import yaml
from guest import ADDRESS, HOST, Guest, manual
from launcher import Process, eventually, new_directory, run
from registry import PAUSE, POD_NETWORK, REGISTRY, Registry

NAME = "a"
# Seconds on the host's clock.
TIMEOUT, POLL_INTERVAL = 1800, 5
VERSION = run("kubeadm", "version", "--output=short").stdout.strip()
ETCD_VERSION = run("etcd", "--version").stdout.split()[2]
ETCD_IMAGE = f"{REGISTRY}/kubernetes/etcd:{ETCD_VERSION}"
KUBEADM = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
# What Kubernetes' packages install, and a flag that spares the CPU.
KUBELET_UNIT = f"""
[Unit]
After=containerd.service
[Service]
Environment=GOGC=400
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=kubelet --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf \\
    --kubeconfig /etc/kubernetes/kubelet.conf --config /var/lib/kubelet/config.yaml \\
    --node-ip {ADDRESS} --housekeeping-interval 10m $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=10
[Install]
WantedBy=multi-user.target
"""
# These probes would make a TLS handshake every second, which is most of an idle cluster's work.
PATCHED = ["kube-apiserver", "kube-scheduler"]
PATCH = [{"op": "replace", "path": "/spec/containers/0/readinessProbe/periodSeconds", "value": 30}]


def configuration():
    """The manual's kubeadm.yaml, and what a VM with one slow CPU and no iptables needs."""
    cluster = yaml.safe_load(manual("kubernetes", "kubeadm", 1)) | {
        "kubernetesVersion": VERSION,
        "imageRepository": f"{REGISTRY}/kubernetes",
        "networking": {"podSubnet": POD_NETWORK},
        # RSA keys take long to generate.
        "encryptionAlgorithm": "ECDSA-P256",
        # It would exit whenever the only member restarts, and a start takes long.
        "scheduler": {"extraArgs": [{"name": "leader-elect", "value": "false"}]},
    }
    init = KUBEADM | {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": ADDRESS},
        "nodeRegistration": {"name": NAME, "taints": [], "ignorePreflightErrors": ["NumCPU"]},
        "patches": {"directory": "/root/patches"},
    }
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "makeIPTablesUtilChains": False,
        "resolvConf": "/etc/resolv.pods",
    }
    proxy = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
    }
    return yaml.safe_dump_all([cluster, init, kubelet, proxy])


class Node:
    def __init__(self, artifacts, tree):
        self.artifacts, self.directory = artifacts, new_directory()
        self.registry, self.numbers = Registry(tree), itertools.count()
        self.kubeconfig, self.config = self.directory / "admin.conf", self.directory / "config"
        self.config.write_text(configuration())
        self.push_images(tree)
        files = self.registry.node_files() | {
            "/root/kubeadm.yaml": self.config,
            "/root/quorate.deb": artifact(artifacts, "*.deb"),
            "/opt/etcd/etcdutl": shutil.which("etcdutl"),
            "/etc/systemd/system/kubelet.service": KUBELET_UNIT.encode(),
            "/etc/modules-load.d/kubernetes.conf": b"overlay\nbr_netfilter\nnf_conntrack\n",
            "/etc/sysctl.d/kubernetes.conf": b"net.ipv4.ip_forward = 1\n",
            # kube-apiserver would delay a reboot while it waits for its clients.
            "/etc/systemd/system.conf.d/stop.conf": b"[Manager]\nDefaultTimeoutStopSec=10\n",
            # CoreDNS does not start without an upstream server.
            "/etc/resolv.pods": f"nameserver {HOST}\n".encode(),
        }
        files |= {f"/usr/bin/{it}": shutil.which(it) for it in ("kubeadm", "kubectl", "kubelet")}
        files |= {f"/root/patches/{it}+json.json": json.dumps(PATCH).encode() for it in PATCHED}
        self.guest = Guest(tree, files, qemu_flags=["-icount", "shift=0"])
        names = f"{ADDRESS} {NAME} api.example.com"
        with Path("/etc/hosts").open("a") as hosts:
            print(names, file=hosts)
        self.sh(f"""
            echo {names} >>/etc/hosts
            dpkg --install quorate.deb
            systemctl unmask containerd
            systemctl enable containerd kubelet
            systemctl start containerd
        """)

    def push_images(self, tree):
        image = artifact(self.artifacts, "*.oci.tar")
        (self.directory / image.name).symlink_to(image)
        environment = os.environ | {"SSL_CERT_FILE": str(self.registry.certificate)}
        run("bash", "-ec", manual("kubernetes", "kubeadm"), cwd=self.directory, env=environment)
        self.registry.push(ETCD_IMAGE, [shutil.which("etcd")])
        wanted = run("kubeadm", "config", "images", "list", "--config", self.config)
        for name in wanted.stdout.split():
            program = re.search(r"([\w-]+):", name)[1]
            if program == "pause":
                self.registry.push_pause(name, tree)
            elif program == "kube-proxy":
                self.registry.push(name, [shutil.which(program), shutil.which("nft")])
            elif program != "etcd":
                self.registry.push(name, [shutil.which(program)])

    def sh(self, script, answer="", status=0):
        """Like `Guest.sh`, but waits longer, and returns standard error too."""
        shell = Process(*self.guest.command(script))
        shell.child.communicate(answer.encode(), TIMEOUT)
        assert shell.child.returncode == status, f"{script}\n{shell.output()}"
        return shell.output()

    def kubectl(self, *arguments, **options):
        """Runs outside the VM, which is faster. Raises an OSError, which `wait` retries."""
        flags = f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.directory}/cache"
        done = run("kubectl", *flags, *arguments, succeeds=None, **options)
        if done.returncode:
            raise OSError(f"kubectl {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def get(self, path):
        return json.loads(self.kubectl("get", "--raw", path))

    def containers(self, namespace):
        """The IDs of the ready containers, by the names of their pods."""
        return {
            pod["metadata"]["name"]: status["containerID"]
            for pod in self.get(f"/api/v1/namespaces/{namespace}/pods")["items"]
            for status in pod["status"].get("containerStatuses", [])
            if status["ready"]
        }

    def deploy(self, namespace, name):
        """Needs the whole control plane, and the kubelet."""
        self.kubectl("--namespace", namespace, "create", "deployment", name, "--image", PAUSE)
        self.wait(
            f"the pod of {name}",
            lambda: any(it.startswith(f"{name}-") for it in self.containers(namespace)),
        )

    def wait(self, what, probe):
        def probe_slowly():
            # Each request takes the VM's time.
            time.sleep(POLL_INTERVAL)
            return probe()

        return eventually(what, probe_slowly, TIMEOUT)

    def wait_for_port(self, port):
        """Takes less of the VM's time than a command there."""
        self.wait(f"port {port}", lambda: socket.create_connection((ADDRESS, port)).close() is None)

    def logs(self):
        return self.guest.sh("journalctl --lines 30; tail /var/log/pods/*/*/*", succeeds=None)

"""An image registry for the VM, and the settings with which containerd runs pods from it."""

import hashlib
import json
import re
from pathlib import Path

import yaml
from guest import HOST
from launcher import Process, new_directory, run

REGISTRY = "registry.example.com"
POD_NETWORK = "10.245.0.0/24"
PAUSE = f"{REGISTRY}/pause:1"
CONTAINERD = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
cni.bin_dir = "/usr/lib/cni"
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
containerd.runtimes.runc.options = {{BinaryName = "crun", SystemdCgroup = true}}
"""
BRIDGE = {"type": "bridge", "isDefaultGateway": True}
BRIDGE["ipam"] = {"type": "host-local", "subnet": POD_NETWORK}
NETWORK = {"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE]}
# Kubernetes' programs need it, although ldd calls them static.
LOADER = "/lib64/ld-linux-x86-64.so.2"
MEDIA_TYPE = "application/vnd.oci.image"


class Registry:
    """Starts with the image `PAUSE`, whose program comes from the VM's `tree`."""

    def __init__(self, tree):
        directory = new_directory()
        self.certificate, key = directory / "registry.crt", directory / "registry.key"
        run(
            *"openssl req -x509 -newkey rsa:2048 -nodes".split(),
            *("-subj", f"/CN={REGISTRY}", "-addext", f"subjectAltName=DNS:{REGISTRY}"),
            *("-out", self.certificate, "-keyout", key),
        )
        (directory / "hosts").write_text(f"127.0.0.1 localhost\n{HOST} {REGISTRY}\n")
        run("mount", "--bind", directory / "hosts", "/etc/hosts")
        storage = {"filesystem": {"rootdirectory": str(new_directory())}}
        tls = {"certificate": str(self.certificate), "key": str(key)}
        config = {"version": "0.1", "storage": storage, "http": {"addr": f"{HOST}:443", "tls": tls}}
        (directory / "registry.yaml").write_text(yaml.safe_dump(config))
        Process("docker-registry", "serve", directory / "registry.yaml").expect("listening on")
        self.push_pause(PAUSE, tree)

    def node_files(self):
        """The files that the VM needs, by their paths there."""
        return {
            "/etc/ssl/certs/registry.pem": self.certificate,
            "/etc/cni/net.d/00-pods.conflist": json.dumps(NETWORK).encode(),
            "/etc/containerd/config.toml": CONTAINERD.encode(),
        }

    def push_pause(self, name, tree):
        self.push(name, [tree / "usr/bin/catatonit"], "-P")

    def push(self, name, programs, *arguments):
        """Builds an image of these programs and their libraries, which starts the first."""
        root, layout = new_directory(), new_directory()
        for program in programs:
            run("install", "-D", "-t", root / "usr/local/bin", program)
            libraries = re.findall(r"\s(/\S+)", run("ldd", program, succeeds=None).stdout)
            for library in LOADER, *libraries:
                run("install", "-D", library, root / library[1:])
        root.chmod(0o755)
        run("tar", "-cf", layout / "layer", "-C", root, ".")
        # Not compressed, because an emulated CPU would need minutes to undo that.
        layer = add_blob(layout, "layer.v1.tar", (layout / "layer").read_bytes())
        # Go's garbage collector would take much of that CPU too.
        process = {"Env": ["PATH=/usr/local/bin", "GOGC=400"]}
        process["Entrypoint"] = [Path(programs[0]).name, *arguments]
        config = {"architecture": "amd64", "os": "linux", "config": process}
        config["rootfs"] = {"type": "layers", "diff_ids": [layer["digest"]]}
        manifest = {"schemaVersion": 2, "layers": [layer]}
        manifest["config"] = add_blob(layout, "config.v1+json", json.dumps(config).encode())
        entry = add_blob(layout, "manifest.v1+json", json.dumps(manifest).encode())
        (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [entry]}))
        copy = "skopeo", "copy", "--preserve-digests", f"oci:{layout}", f"docker://{name}"
        run("env", f"SSL_CERT_FILE={self.certificate}", *copy)
        run("rm", "-r", root, layout)


def add_blob(layout, kind, data):
    """Stores the data in an OCI layout, and returns its descriptor."""
    digest = hashlib.sha256(data).hexdigest()
    (layout / "blobs/sha256").mkdir(parents=True, exist_ok=True)
    (layout / "blobs/sha256" / digest).write_bytes(data)
    return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

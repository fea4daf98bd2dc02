#!/usr/bin/env python3
"""Combines the OCI archives of one image, each for another architecture, into one OCI layout.

usage: merge_images.py DIRECTORY ARCHIVE...
"""

import hashlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

INDEX = "application/vnd.oci.image.index.v1+json"
NAME = "org.opencontainers.image.ref.name"


def blob(layout: Path, descriptor: dict[str, Any]) -> Path:
    return layout.joinpath("blobs", *descriptor["digest"].split(":"))


def index(descriptors: list[dict[str, Any]]) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": descriptors}).encode()


def merge(layout: Path, archives: list[str]) -> None:
    layout.mkdir()
    names, images = set(), {}
    for archive in archives:
        subprocess.run(["tar", "--extract", "--file", archive, "--directory", layout], check=True)
        [image] = json.loads((layout / "index.json").read_bytes())["manifests"]
        if image["mediaType"] == INDEX:
            sys.exit(f"{archive} already has several architectures")
        names.add(image.pop("annotations")[NAME])
        manifest = json.loads(blob(layout, image).read_bytes())
        config = json.loads(blob(layout, manifest["config"]).read_bytes())
        image["platform"] = {"architecture": config["architecture"], "os": config["os"]}
        images[config["architecture"]] = image
    if len(names) != 1 or len(images) != len(archives):
        sys.exit(f"need one version for several architectures, not {names} for {list(images)}")

    combined = index(list(images.values()))
    descriptor = {
        "mediaType": INDEX,
        "digest": f"sha256:{hashlib.sha256(combined).hexdigest()}",
        "size": len(combined),
        "annotations": {NAME: names.pop()},
    }
    blob(layout, descriptor).write_bytes(combined)
    (layout / "index.json").write_bytes(index([descriptor]))


if __name__ == "__main__":
    merge(Path(sys.argv[1]), sys.argv[2:])

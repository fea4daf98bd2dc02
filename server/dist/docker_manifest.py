"""Adds manifest.json to an OCI layout with one image. Without it, `docker load` takes the archive
only if Docker uses containerd's image store."""

import json
import sys
from pathlib import Path
from typing import Any


def blob(descriptor: dict[str, Any]) -> str:
    digest: str = descriptor["digest"]
    return f"blobs/{digest.replace(':', '/')}"


def main() -> None:
    layout = Path(sys.argv[1])
    [image] = json.loads((layout / "index.json").read_text())["manifests"]
    manifest = json.loads((layout / blob(image)).read_text())
    entry = {
        "Config": blob(manifest["config"]),
        "RepoTags": [image["annotations"]["org.opencontainers.image.ref.name"]],
        "Layers": [blob(layer) for layer in manifest["layers"]],
    }
    (layout / "manifest.json").write_text(json.dumps([entry]))


if __name__ == "__main__":
    main()

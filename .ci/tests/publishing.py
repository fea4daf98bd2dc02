#!/usr/bin/env python3
"""Tests `server/dist/publish` in a clone of the last commit. Only `cargo package` is real."""

import hashlib
import os
import shutil
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]

# Each keeps its state in $STATE, where `calls` lists the calls that change something.
STAND_INS = {
    "skopeo": 'echo "skopeo $1" >>"$STATE/calls"',
    "sleep": 'echo sleep >>"$STATE/calls"',
    "gh": """
        case $2 in
        view) cat "$STATE/is_draft" 2>/dev/null || { echo 'release not found' >&2; exit 1; } ;;
        create) cat >"$STATE/notes"; echo false >"$STATE/is_draft"; echo gh >>"$STATE/calls" ;;
        esac""",
    "curl": """
        url=${*: -1}
        if cp "$STATE/index/${url##*/}" index.json 2>/dev/null; then echo 200; else echo 404; fi""",
    # It publishes five crates at a time, and none after that while the file `down` exists.
    "cargo": """
        [ "$1" = publish ] || exec "$REAL_CARGO" "$@"
        count=0
        for name in "$@"; do
            [[ $name == quorate* ]] || continue
            [ ! -e "$STATE/index/$name" ] || { echo "$name already exists"; exit 101; }
            if ((++count > 5)); then
                [ ! -e "$STATE/down" ] || { echo 'status 503'; exit 101; }
                echo 'status 429 Too Many Requests'; exit 101
            fi
            sum=$(sha256sum <"target/package/$name-$VERSION.crate")
            printf '{"vers":"%s","cksum":"%s"}' "$VERSION" "${sum%% *}" >"$STATE/index/$name"
        done""",
}


class Publishing(unittest.TestCase):
    def setUp(self):
        self.state = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clone, self.files = self.state / "clone", self.state / "files"
        for name in "bin", "index", "files":
            (self.state / name).mkdir()
        for name, body in STAND_INS.items():
            (self.state / "bin" / name).write_text(f"#!/bin/bash\n{body}\n")
            (self.state / "bin" / name).chmod(0o755)
        subprocess.check_call(["git", "clone", "-q", "--shared", "--no-tags", ROOT, self.clone])
        self.git("tag", f"v{VERSION}")
        self.write_files(self.git("rev-parse", "HEAD"))

    def git(self, *arguments):
        return subprocess.check_output(["git", *arguments], cwd=self.clone)

    def write_files(self, commit):
        files = {f"quorate-{VERSION}-linux.oci.tar": b"image", f"quorate-{VERSION}.commit": commit}
        for name, content in files.items():
            (self.files / name).write_bytes(content)
        sums = (f"{hashlib.sha256(it).hexdigest()}  {name}\n" for name, it in files.items())
        (self.files / "SHA256SUMS").write_text("".join(sums))

    def publish(self, error=None):
        """Returns the calls that this run has made."""
        (self.state / "calls").write_text("")
        variables = os.environ | {
            "PATH": f"{self.state}/bin:{os.environ['PATH']}",
            "REAL_CARGO": shutil.which("cargo"),
            "STATE": str(self.state),
            "VERSION": VERSION,
            "REPOSITORY_URL": "http://127.0.0.1:9/owner/quorate",
            "IMAGE": "127.0.0.1:9/owner/quorate",
            "REGISTRY_USER": "owner",
            "GH_TOKEN": "dummy",
            "CARGO_REGISTRY_TOKEN": "dummy",
        }
        command = [self.clone / "server/dist/publish", self.files]
        result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 1 if error else 0, result.stderr)
        self.assertIn(error or "", result.stderr)
        return (self.state / "calls").read_text().splitlines()

    def test_a_second_run_continues_and_waits_for_the_rate_limit(self):
        (self.state / "down").touch()
        calls = self.publish("cargo publish failed")
        self.assertEqual(calls, ["skopeo login", "skopeo copy", "gh"])
        self.assertTrue((self.state / "notes").read_text().strip())
        (self.state / "down").unlink()
        self.assertEqual(set(self.publish()), {"sleep"})
        self.assertTrue((self.state / "index/quorate").exists())
        self.assertEqual(self.publish(), [])

    def test_a_crate_of_someone_else_stops_all_crates(self):
        (self.state / "index/quorate-core").write_text(f'{{"vers":"{VERSION}","cksum":"0"}}')
        self.publish("a different quorate-core")
        self.assertEqual(os.listdir(self.state / "index"), ["quorate-core"])

    def test_a_draft_or_an_unknown_response_is_not_a_release(self):
        for response, error in ("true", "a draft"), ("HTTP 502", "cannot look for"):
            (self.state / "is_draft").write_text(response)
            self.assertEqual(self.publish(error), [])

    def test_files_of_another_commit_are_refused(self):
        self.write_files(b"0" * 40)
        self.assertEqual(self.publish("not made from this commit"), [])

    def test_a_file_without_a_checksum_is_refused(self):
        (self.files / "stray").touch()
        self.assertEqual(self.publish("stray has no checksum"), [])

    def test_an_edited_changelog_is_refused(self):
        (self.clone / "CHANGELOG.md").write_text("")
        self.assertEqual(self.publish("git status"), [])


if __name__ == "__main__":
    unittest.main()

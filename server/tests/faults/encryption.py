#!/usr/bin/env python3
"""Follows "Encryption at rest" of docs/security.md on an image file.

Needs fscrypt, and must run as root in a private mount namespace.
"""

import os
import re
import secrets
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from launcher import Member, argument_parser, b64, equal, new_directory, run

PAGE = Path(__file__).resolve().parents[3] / "docs/security.md"


def assert_refuses_to_start(member):
    member.start()
    assert member.child.wait(60) != 0
    print(member.output().splitlines()[-1])


def main():
    server = argument_parser(__doc__).parse_args().server
    own, parents = (os.readlink(f"/proc/{it}/ns/mnt") for it in ["self", os.getppid()])
    assert own != parents, __doc__
    image, root_image = new_directory() / "image", new_directory() / "image"
    run("truncate", "-s", "512M", image, root_image)
    run("mkfs.ext4", root_image)
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("mount", root_image, "/srv")
    # These keep fscrypt's own files off this machine.
    os.environ.update(FSCRYPT_CONF="/run/fscrypt.conf", FSCRYPT_ROOT_MNT="/srv")
    section = PAGE.read_text().split("## Encryption at rest\n")[1].split("\n## ")[0]
    section = section.replace("/dev/sdb1", str(image)).replace("sudo ", "")
    setup, boot = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)

    run("sh", "-ec", setup)
    key, value, control = (secrets.token_hex(16) for _ in range(3))
    Path("/srv/quorate/plain").write_text(control)
    with Member(server, "default", None, "--data-dir=/srv/quorate/data") as member:
        member.wait_ready()
        # A large value goes into a value file.
        for copies in [1000, 1]:
            member.call("kv/put", key=b64(key), value=b64(value * copies))
        equal(member.stop(signal.SIGTERM), 0)
        run("umount", "/srv/quorate")
        disk = image.read_bytes()
        equal([it.encode() in disk for it in (control, key, value)], [True, False, False])
        for command in boot.splitlines():
            assert_refuses_to_start(member)
            run("sh", "-ec", command)
        member.start()
        member.wait_ready()
        equal(member.call("kv/range", key=b64(key))["kvs"][0]["value"], b64(value))
    print("ok: the image holds no key or value, and the member starts only on the unlocked volume")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Follows the manual's instructions for the image, with podman."""

from sandbox import artifact  # isort: skip

from guest import TIMEOUT, URL, Guest, keys, manual, parse_arguments, put, select
from launcher import equal, eventually, request, run_cases

LOAD, RUN = manual("installation", "Container image").splitlines()[:2]
IMAGE = next(word for word in RUN.split() if word.startswith("localhost/"))


def serve(guest, *options):
    """Replaces all containers with a member, and returns its keys."""
    guest.sh("podman rm --all --force")
    guest.sh(RUN.replace("run", " ".join(["run --detach --name member", *options])))
    return eventually("the member", lambda: [keys()], TIMEOUT / 3)[0]


def stop(guest, name, signal):
    """Returns the exit status. The kernel drops a signal for which PID 1 has no handler."""
    return int(guest.sh(f"podman kill --signal {signal} {name} >&2; timeout 60 podman wait {name}"))


def the_volume_outlives_its_container(guest):
    serve(guest)
    guest.sh("podman exec member etcdctl --command-timeout 60s put kept kept")
    equal(stop(guest, "member", "TERM"), 0)
    assert "kept" in serve(guest)


def another_user_needs_no_privileges(guest):
    options = "--user 65532 --read-only --cap-drop all --memory 512m"
    guest.sh("podman rm --all --force; podman volume rm --force quorate")
    serve(guest, options)
    put("key")
    metrics = request("GET", f"{URL}/metrics").ok().text
    assert f"\nquorate_client_memory_limit_bytes {128 << 20}\n" in metrics


def a_watch_stops_as_the_first_process(guest):
    serve(guest)
    for signal in "TERM", "INT":
        put(signal)
        client = f"--detach --name {signal} --network container:member"
        guest.sh(f"podman run {client} {IMAGE} etcdctl --dial-timeout 60s watch {signal} --rev 1")
        eventually("the event", lambda it=signal: guest.sh(f"podman logs {it}"), TIMEOUT / 3)
        stop(guest, signal, signal)


CASES = [
    the_volume_outlives_its_container,
    a_watch_stops_as_the_first_process,
    another_user_needs_no_privileges,
]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    archive = artifact(arguments.artifacts, "*.oci.tar")
    guest = Guest(arguments.tree, {f"/root/{archive.name}": archive})
    guest.sh(LOAD)
    run_cases("containers", select(CASES, arguments.only), guest)

#!/usr/bin/env python3
"""Upgrades a release of the last published chart under load, while members are down."""

import argparse

from sandbox import DIST  # isort: skip

from chart import SET, Release, run_in_order
from launcher import b64, equal, new_directory, run

RELEASED = "b0e18c17"


def released_chart():
    directory = new_directory()
    git = ["git", "-c", "safe.directory=*", "-C", DIST.parents[1]]
    run(*git, "archive", "--output", directory / "dist.tar", RELEASED, "server/dist")
    run("tar", "-xf", directory / "dist.tar", "-C", directory)
    return directory / "server/dist/chart"


def crash(release, ordinal):
    pod = release.pod(ordinal)
    release.crash(ordinal)
    release.wait("the pod to be unready", lambda: not pod.is_ready)


def check_that_it_waits(release, ordinal, running):
    """The update must wait for this pod, without having stopped any of `running`."""
    text = f"waiting for the pod quorate-{ordinal}, which is not running\n"

    def is_waiting():
        assert not any(pod.is_deleted for pod in running), "a second member was stopped"
        return any(pod.output().endswith(text) for pod in release.pods("rollout-.*"))

    release.wait("the rollout to wait", is_waiting)
    count = len(release.acknowledged)
    release.wait("writes", lambda: is_waiting() and len(release.acknowledged) > count + 20)


def finish(release, old, members):
    release.held.clear()
    release.wait("the rollout", lambda: all(pod.is_gone for pod in old))
    equal(release.settle(3), members)
    equal([pod.name for pod in old if pod.was_needed], [])


def install_the_released_chart(release):
    image = release.kubernetes.old_image or release.kubernetes.image
    release.helm(f"image.tag={image.name.split(':')[1]}", chart=released_chart())
    release.start_writers()
    release.settle(3)


def upgrade_while_a_pod_is_down(release):
    members, old = release.settle(3), release.pods()
    crash(release, 0)
    release.helm("image.tag=", "podAnnotations.step=first")
    check_that_it_waits(release, 0, [release.pod(1), release.pod(2)])
    finish(release, old, members)


def helm_waits_for_an_ordinary_upgrade(release):
    """This one also refuses the certificates that the CA has signed for others."""
    members, old = release.settle(3), release.pods()
    release.helm("tls.client.allowedHostname=client.quorate.invalid", flags=["--wait"])
    assert all(pod.is_gone for pod in old), "helm returned before the end of the rollout"
    try:
        release.call(release.pod(0), "kv/range", key=b64("any"))
    except OSError as error:
        assert not isinstance(error, ConnectionRefusedError | TimeoutError), error
    else:
        raise AssertionError("a certificate without the allowed name was admitted")
    release.connect()
    finish(release, old, members)
    assert "quorate-2" in release.pod(0).execute("quoratectl", "status")


def lose_a_pod_during_an_upgrade(release):
    members, old, last = release.settle(3), release.pods(), release.pod(2)
    release.held.add(last.name)
    release.helm("podAnnotations.step=second")
    release.wait("the first replacement", lambda: last.is_gone)
    crash(release, 0)
    release.held.discard(last.name)
    release.wait("a quorum", lambda: release.pod(2).is_ready)
    check_that_it_waits(release, 0, [release.pod(1), release.pod(2)])
    finish(release, old, members)


def roll_back_a_template_that_does_not_start(release):
    members, last = release.settle(3), release.pod(2)
    others = [release.pod(0), release.pod(1)]
    release.helm("flags.no-such-flag=true")
    release.wait("the first replacement", lambda: last.is_gone)
    release.expect(2, "no-such-flag")
    broken = release.pod(2)
    release.kubernetes.helm("rollback", "quorate", "--wait")
    finish(release, [broken], members)
    assert not any(pod.is_deleted for pod in others)


def repair_a_cluster_that_does_not_start(release):
    members = release.settle(3)
    release.pause()
    release.helm("replicas=3", "flags.log-level=none-such")
    for ordinal in range(3):
        release.expect(ordinal, "none-such")
    broken = release.pods()
    release.helm("flags.log-level=info")
    finish(release, broken, members)


def roll_back_to_the_released_chart(release):
    """Revision 2 has the strategy that the rollout pod changes, and revision 1 has no such pod."""
    for revision, strategy in ("2", "OnDelete"), ("1", "RollingUpdate"):
        members, old = release.settle(3), release.pods()
        release.kubernetes.helm("rollback", "quorate", revision)
        finish(release, old, members)
        equal(release.api.call("GET", SET)["spec"]["updateStrategy"]["type"], strategy)


SHORT = [
    install_the_released_chart,
    upgrade_while_a_pod_is_down,
    helm_waits_for_an_ordinary_upgrade,
]
LONG = [
    lose_a_pod_during_an_upgrade,
    roll_back_a_template_that_does_not_start,
    repair_a_cluster_that_does_not_start,
    roll_back_to_the_released_chart,
]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", help="the output of server/dist/build")
    parser.add_argument("--short", action="store_true", help="leave out the slow cases")
    parser.add_argument("--logs", type=argparse.FileType("w"), help="a file for all pods' logs")
    parser.add_argument("--old-binaries", help="a directory with the programs to upgrade from")
    arguments = parser.parse_args()
    release = Release(arguments.artifacts)
    if arguments.old_binaries:
        image = release.kubernetes.image.with_binaries(arguments.old_binaries, "released")
        release.kubernetes.old_image = image
    run_in_order("upgrade", SHORT if arguments.short else SHORT + LONG, release, arguments.logs)


if __name__ == "__main__":
    main()

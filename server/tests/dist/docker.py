#!/usr/bin/env python3
"""Follows the manual's instructions for the image and the compose file, with Debian's Docker."""

from sandbox import DIST, artifact  # isort: skip

import json

from guest import TIMEOUT, Guest, keys, manual, parse_arguments, put, select
from launcher import equal, eventually, run_cases

LOAD, RUN = manual("installation", "Docker").splitlines()
UP, STATUS, DOWN = manual("installation", "Three members").splitlines()
IMAGE = next(word for word in RUN.split() if word.startswith("localhost/"))
COMPOSE = UP.partition(" up ")[0]
# An emulated CPU runs three members too slowly for the default timeouts.
SLOW = """\
  QUORATE_ELECTION_TIMEOUT: 5000
  QUORATE_HEARTBEAT_INTERVAL: 500
  QUORATECTL_COMMAND_TIMEOUT: 60s
  QUORATECTL_DIAL_TIMEOUT: 60s
"""


def serve(guest, run=RUN):
    """Starts a member, and returns its keys."""
    guest.sh(run.replace("run", "run --detach --name member"))
    return eventually("the member", lambda: [keys()], TIMEOUT / 3)[0]


def stop(guest):
    """Returns the member's exit status."""
    script = "docker stop --time 60 member >&2; docker wait member; docker rm member >&2"
    return int(guest.sh(script))


def the_volume_outlives_its_container(guest):
    serve(guest)
    guest.sh("docker exec member etcdctl --command-timeout 60s put kept kept")
    equal(stop(guest), 0)
    assert "kept" in serve(guest)
    equal(stop(guest), 0)


def a_volume_at_etcds_place_outlives_its_container(guest):
    run = RUN.replace("quorate:/data", "etcd:/var/lib/etcd")
    serve(guest, run)
    put("in-etcds-volume")
    equal(stop(guest), 0)
    equal(serve(guest, run), {"in-etcds-volume"})
    equal(stop(guest), 0)


def an_application_runs_its_tests(guest):
    test = "curl --fail http://$(ETCDCTL_ENDPOINTS)/v2/keys/tested -X PUT -d value=passed"
    guest.sh(f"printf 'test:\\n\\t%s\\n' '{test}' >Makefile")
    script = manual("embedding", "In a container")
    registered = next(word for word in script.split() if word.startswith("registry."))
    output = guest.sh(f"docker tag {IMAGE} {registered}\n{script}")
    assert '"value":"passed"' in output, output


def three_members_survive_a_lost_leader_and_new_containers(guest):
    def ctl(member, arguments):
        return guest.sh(f"{COMPOSE} exec -T {member} etcdctl {arguments}")

    guest.sh(UP)
    assert "3 of 3 members are healthy" in guest.sh(STATUS)
    put("before")
    # The machine reaches every member at its published port.
    for port in 2379, 2381, 2383:
        guest.sh(f"curl --fail http://127.0.0.1:{port}/v2/keys/{port} -X PUT -d value=set")

    def is_leader(member):
        [row] = json.loads(ctl(member, "endpoint status -w json"))
        return row["Status"]["leader"] == row["Status"]["header"]["member_id"]

    leader = next(filter(is_leader, "abc"))
    survivor = "b" if leader == "a" else "a"
    guest.sh(f"{COMPOSE} kill {leader}")
    ctl(survivor, "put during during")

    # New containers start in any order, and so get other addresses.
    guest.sh(f"{COMPOSE} down; {UP}")
    equal(keys() & {"before", "during"}, {"before", "during"})
    assert "3 of 3 members are healthy" in guest.sh(STATUS)
    guest.sh(DOWN)
    assert "quorate_" not in guest.sh("docker volume ls --quiet")


CASES = [
    the_volume_outlives_its_container,
    a_volume_at_etcds_place_outlives_its_container,
    an_application_runs_its_tests,
    three_members_survive_a_lost_leader_and_new_containers,
]

if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    archive = artifact(arguments.artifacts, "*.oci.tar")
    compose = "/root/server/dist/compose.yaml"
    files = {f"/root/{archive.name}": archive, compose: DIST / "compose.yaml"}
    guest = Guest(arguments.tree, files)
    guest.sh(f"printf %s '{SLOW}' | sed -i '/^x-flags:/r /dev/stdin' {compose}")
    guest.sh("systemctl unmask containerd.service; systemctl restart docker")
    guest.sh(LOAD)
    run_cases("docker", select(CASES, arguments.only), guest)

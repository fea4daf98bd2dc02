#!/usr/bin/env python3
"""Drives Patroni's etcd3 driver as two database nodes would.

Needs patroni[etcd3,psycopg3] and etcdctl.
The driver uses the JSON gateway, and reads from a cache that it updates with a watch.
"""

import logging
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from launcher import Cluster, argument_parser, equal, eventually, run_cases
from patroni.dcs import get_dcs
from patroni.exceptions import DCSError


def connect(cluster, name, ttl=120, **credentials):
    # The driver finds the other members through MemberList.
    etcd3 = {"host": cluster.running()[0].url.removeprefix("http://"), **credentials}
    timing = {"ttl": ttl, "loop_wait": 1, "retry_timeout": 30}
    return get_dcs({"scope": "db", "name": name, "etcd3": etcd3, **timing})


def sees(node, what, condition):
    def probe():
        try:
            return condition(node.get_cluster())
        except DCSError:
            return False

    eventually(what, probe)


def sees_leader(node, name):
    sees(node, f"leader {name}", lambda state: (state.leader and state.leader.name) == name)


def bootstrap(_cluster, a, b):
    assert a.initialize(sysid="1")
    assert not b.initialize(sysid="2")
    for node in (a, b):
        assert node.touch_member({"state": "running"})
    sees(b, "both members", lambda state: {member.name for member in state.members} == {"a", "b"})
    equal(b.get_cluster().initialize, "1")


def configuration(_cluster, a, b):
    assert a.set_config_value('{"step": 1}')
    sees(b, "the configuration", lambda state: state.config)
    version = b.get_cluster().config.version
    assert b.set_config_value('{"step": 2}', version)
    assert not a.set_config_value('{"step": 3}', version)
    sees(a, "the change", lambda state: state.config.data == {"step": 2})
    written = a.write_sync_state("a", ["b"], 0)
    sees(b, "the synchronous standby", lambda state: state.sync.sync_standby == "b")
    assert b.delete_sync_state(written.version)


def switchover(_cluster, a, b):
    assert a.attempt_to_acquire_leader()
    assert not b.attempt_to_acquire_leader()
    sees_leader(a, "a")
    assert a.update_leader(a.get_cluster(), 100)
    sees(b, "the WAL position", lambda state: state.status.last_lsn == 100)
    assert b.manual_failover("a", "b")
    sees(a, "the request", lambda state: state.failover and state.failover.candidate == "b")
    assert a.delete_leader(a.get_cluster().leader)
    sees_leader(b, None)
    assert b.attempt_to_acquire_leader()
    sees_leader(a, "b")


def failover_after_expiry(cluster, a, _b):
    # A restarted node moves its leader key to a new lease, with a nested transaction.
    restarted = connect(cluster, "b", ttl=4)
    assert restarted.update_leader(restarted.get_cluster(), 200)
    sees_leader(a, None)
    assert a.attempt_to_acquire_leader()


def primary_survives_killed_member(cluster, a, b):
    sees_leader(a, "a")
    member = cluster.leader()
    member.stop()
    cluster.leader()
    sees(a, "a renewal", lambda state: a.update_leader(state, 300))
    sees(b, "the WAL position", lambda state: state.status.last_lsn == 300)
    assert not b.attempt_to_acquire_leader()
    member.start()
    member.wait_ready()


def authentication(cluster, *_):
    cluster.enable_auth("secret")
    node = connect(cluster, "c", username="root", password="secret")
    sees_leader(node, "a")
    assert node.delete_cluster()
    sees(node, "an empty cluster", lambda state: not state.members and not state.initialize)


def main():
    # The driver logs a stack trace for every connection that the test breaks.
    logging.disable(logging.CRITICAL)
    cases = [bootstrap, configuration, switchover, failover_after_expiry]
    cases += [primary_survives_killed_member, authentication]
    with Cluster(argument_parser(__doc__).parse_args().server) as cluster:
        run_cases("Patroni", cases, cluster, connect(cluster, "a"), connect(cluster, "b"))


if __name__ == "__main__":
    main()

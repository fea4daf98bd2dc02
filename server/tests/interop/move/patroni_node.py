"""The leader loop of one Patroni node, with its etcd3 driver but without PostgreSQL.

The argument is the node's configuration, as JSON. The node exits at any result for which Patroni
would demote a primary. Otherwise each round prints a line of JSON.
"""

import itertools
import json
import logging
import os
import sys
import traceback

from patroni.dcs import get_dcs


def loop(config):
    dcs, name = get_dcs(config), config["name"]
    for position in itertools.count(1):
        cluster = dcs.get_cluster()
        if cluster.is_unlocked():
            print(json.dumps({"acquired": bool(dcs.attempt_to_acquire_leader())}), flush=True)
        elif cluster.leader.name == name:
            assert dcs.update_leader(cluster, position), "cannot update the leader lock"
            print(json.dumps({"wrote": position}), flush=True)
        else:
            print(json.dumps({"saw": cluster.status.last_lsn}), flush=True)
        dcs.touch_member({"state": "running", "xlog_location": position})
        dcs.watch(None, config["loop_wait"])


if __name__ == "__main__":
    # The driver logs a stack trace for every connection that a switch closes.
    logging.disable(logging.CRITICAL)
    try:
        loop(json.loads(sys.argv[1]))
    except Exception:
        traceback.print_exc()
        # The driver's threads would keep the process alive.
        os._exit(1)

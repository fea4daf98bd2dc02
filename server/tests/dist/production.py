#!/usr/bin/env python3
"""Follows docs/production.md and a restore on three machines with systemd.

The first is also the admin machine. Prometheus scrapes them from outside.
"""

import contextlib
import re

from sandbox import artifact  # isort: skip

from guest import Guest, parse_arguments
from launcher import new_directory, run_cases
from life.pages import DOCS, SETUP, Shell, Step, perform, section, steps
from life.prometheus import check_job

# The manual's second address is the test's own.
ADDRESSES = {"1": "10.0.0.1", "2": "10.0.0.12", "3": "10.0.0.13", "9": "10.0.0.1"}
# dbclient has no option against its lines about the host key, and reorders its two streams.
SSH = """#!/bin/bash
case $1 in a) host={} ;; b) host={} ;; c) host={} ;; esac
shift
dbclient -y -y root@$host "exec 2>&1; $*" 2>>/root/dbclient.log
""".format(*ADDRESSES.values())
# Three emulated CPUs are too slow for the default timeouts.
LONGER_TIMEOUTS = """
    sed -i -e '$a heartbeat-interval: 2000' -e '$a election-timeout: 20000' cluster/*/quorate.yaml
    export $(printf 'QUORATECTL_%s_TIMEOUT=60s\\n' DIAL COMMAND KEEPALIVE |
        tee -a /etc/default/quorate-backup)
"""


def text(page, heading, docs=DOCS):
    return re.sub(r"10\.0\.0\.(\d)", lambda it: ADDRESSES[it[1]], section(page, heading, docs))


def follow(shell, page, *headings, docs=DOCS):
    for heading in headings:
        for step in steps(text(page, heading, docs)):
            perform(shell, step)
            if step.command.startswith("quoratectl init"):
                perform(shell, Step(LONGER_TIMEOUTS.strip(), None, {}))


@contextlib.contextmanager
def machines(tree, files):
    """Yields the admin machine, which gets the files, and a shell on it."""
    ssh = new_directory() / "ssh"
    ssh.write_text(SSH)
    ssh.chmod(0o755)
    admin = Guest(tree, files | {"/usr/bin/ssh": ssh})
    for number in "23":
        Guest(tree, {}, ADDRESSES[number])
    try:
        yield admin, Shell(admin.ssh, slowdown=4)
    except AssertionError as error:
        error.add_note(admin.sh("journalctl --lines 30"))
        raise


def the_production_page(arguments):
    package, alerts = artifact(arguments.artifacts, "*.deb"), new_directory() / "alerts.yaml"
    with machines(arguments.tree, {f"/root/{package.name}": package}) as (admin, shell):
        follow(shell, "production", *SETUP)
        alerts.write_text(admin.sh("cat /usr/share/quorate/alerts.yaml"))
        check_job(text("production", "Monitor"), alerts, interval=15)
        follow(shell, "production", "Check", "Restart or change a setting")
        follow(shell, "incidents", "From the backup")


if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    run_cases("systemd", [the_production_page], arguments)

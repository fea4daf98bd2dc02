#!/usr/bin/env python3
"""Follows docs/production.md and a restore on three machines with systemd.

The first is also the admin machine. Prometheus scrapes them from outside.
"""

import re

from sandbox import artifact  # isort: skip

from guest import Guest, parse_arguments
from launcher import new_directory, run_cases
from life.pages import Shell, Step, perform, section, steps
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


def text(page, heading):
    return re.sub(r"10\.0\.0\.(\d)", lambda it: ADDRESSES[it[1]], section(page, heading))


def follow(shell, page, *headings):
    for heading in headings:
        for step in steps(text(page, heading)):
            perform(shell, step)
            if step.command.startswith("quoratectl init"):
                perform(shell, Step(LONGER_TIMEOUTS.strip(), None, {}))


def the_production_page(arguments):
    package, directory = artifact(arguments.artifacts, "*.deb"), new_directory()
    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)
    files = {f"/root/{package.name}": package, "/usr/bin/ssh": directory / "ssh"}
    admin = Guest(arguments.tree, files)
    for number in "23":
        Guest(arguments.tree, {}, ADDRESSES[number])
    shell = Shell(admin.ssh, slowdown=4)
    try:
        follow(shell, "production", "Install", "Create the cluster", "Add users", "Start the backup")
        (directory / "alerts.yaml").write_text(admin.sh("cat /usr/share/quorate/alerts.yaml"))
        check_job(text("production", "Monitor"), directory / "alerts.yaml", interval=15)
        follow(shell, "production", "Check", "Restart or change a setting")
        follow(shell, "incidents", "From the backup")
    except AssertionError as error:
        error.add_note(admin.sh("journalctl --lines 30"))
        raise


if __name__ == "__main__":
    arguments = parse_arguments(__doc__)
    run_cases("systemd", [the_production_page], arguments)

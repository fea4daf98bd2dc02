#!/usr/bin/env python3
"""Sets up a cluster by the last release's production.md, and operates it with today's manual.

Such a cluster has a deploy script of its own, a line in /etc/default/quorate and a drop-in.
"""

from sandbox import artifact  # isort: skip

from guest import parse_arguments
from launcher import run_cases
from life.pages import SETUP, Step, perform
from production import follow, machines


def the_page_of_the_last_release(arguments):
    files = {
        "/root/quorate_old.deb": artifact(arguments.released, "*.deb"),
        "/root/new/quorate_new.deb": artifact(arguments.artifacts, "*.deb"),
    }
    with machines(arguments.tree, files) as (_, shell):
        follow(shell, "production", *SETUP, docs=arguments.source / "docs")
        perform(shell, Step("rm quorate_old.deb && mv new/quorate_new.deb .", None, {}))
        follow(shell, "upgrade", "Upgrade")
        shell.has_past = True
        perform(shell, Step("quoratectl cert update cluster && ./deploy", None, {}))
        follow(shell, "production", "Check")
        follow(shell, "incidents", "From the backup")


if __name__ == "__main__":
    arguments = parse_arguments(__doc__, "released", "source")
    run_cases("systemd", [the_page_of_the_last_release], arguments)

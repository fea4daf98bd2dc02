#!/usr/bin/env python3
"""Rehearses docs/incidents.md on the TLS cluster of docs/security.md.

usage: incidents.py PROGRAM [SEED]

PROGRAM is a built quorate, with quoratectl beside it. All code blocks run in one shell, in private
mount and network namespaces. A `sh` block must succeed. In a `console` block, each `$ ` command must
print the lines below it, or succeed silently if there are none. In that output:

- `…` matches any text within a line, and a line of only `…` matches any lines.
- IDs, timestamps and the name in `Leader: a.` match any others.
- A word listed in an earlier `<!-- varies: WORD... -->` matches any word. Its real value replaces it
  in the rest of that section.

Commands that only read are repeated until they match, as an operator would repeat them. The page
allows any order of the incidents, so SEED shuffles them.
"""

import os
import random
import re
import shlex
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from launcher import enter_namespaces, new_directory, run

DOCS = Path(__file__).resolve().parents[3] / "docs"
RETRY_SECONDS = 90
ELEMENT = re.compile(
    r"^#+ (?P<heading>[^\n]+)|<!-- varies: (?P<varies>[^\n]+) -->"
    r"|^ *```(?P<language>[^\n]+)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)
READS = re.compile(
    r"quoratectl (--endpoints \S+ )?(status|doctor|du|get|history|alarm list|backup (list|verify))\b"
)
WILDCARDS = {
    "…": r"[^\n]*",
    r"Leader: a\.": r"Leader: [abc]\.",
    r"\b[0-9a-f]{16}\b": r"[0-9a-f]{1,16}",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": r"[\d-]+T[\d:.]+Z",
}
# The namespace's root needs no sudo. `wait` fails for a process that the page has killed.
PRELUDE = """
sudo() { "$@"; }
trap '[[ $BASH_COMMAND == wait* ]] || failed=1' ERR
"""


@dataclass
class Step:
    command: str
    shown: str | None  # None if the page does not show the output.
    varies: dict[str, str]  # From example to real value. The steps of a section share it.


def steps(markdown: str) -> Iterator[Step]:
    varies: dict[str, str] = {}
    for element in ELEMENT.finditer(markdown):
        if element["heading"]:
            varies = {}
        elif element["varies"]:
            varies = dict.fromkeys(element["varies"].split(), "")
        elif element["language"] == "console":
            for part in re.split(r"(?m)^\$ ", textwrap.dedent(element["code"]))[1:]:
                command, _, shown = part.partition("\n")
                yield Step(command, shown, varies)
        else:
            yield Step(textwrap.dedent(element["code"]).strip(), None, varies)


def normalize(output: str) -> str:
    """Removes column padding, which depends on the values."""
    return "".join(" ".join(line.split()) + "\n" for line in output.splitlines())


def substitute(text: str, varies: dict[str, str]) -> str:
    return re.sub(r"[\w-]+", lambda word: varies.get(word[0]) or word[0], text)


def matches(shown: str, output: str, varies: dict[str, str]) -> bool:
    """Compares the output with the page. If it matches, records the values that vary."""
    groups: dict[str, str] = {}

    def translate(token: re.Match[str]) -> str:
        word = token[0]
        if varies.get(word):
            return re.escape(varies[word])
        if word in groups:
            return f"(?P={groups[word]})"
        if word in varies:
            groups[word] = f"group{len(groups)}"
            return rf"(?P<{groups[word]}>[\w-]+)"
        found = (regex for example, regex in WILDCARDS.items() if re.fullmatch(example, word))
        return next(found, re.escape(word))

    tokens = "|".join([*(rf"\b{re.escape(word)}\b" for word in varies), *WILDCARDS, "."])
    pattern = "".join(
        r"(?:[^\n]*\n)*" if line == "…" else re.sub(tokens, translate, line) + "\n"
        for line in normalize(shown).splitlines()
    )
    match = re.fullmatch(pattern, normalize(output))
    if match:
        varies.update({word: match[group] for word, group in groups.items()})
    return bool(match)


class Shell:
    """One Bash process, so that variables and background jobs outlive a command."""

    def __init__(self, program: Path) -> None:
        self.directory = new_directory()
        # A slow disk would cause elections, and findings of `doctor`, that the page does not show.
        run("mount", "-t", "tmpfs", "-osize=4g", "tmpfs", self.directory)
        tools = self.directory / "bin"
        tools.mkdir()
        (tools / "quorate").symlink_to(program)
        ctl = shlex.quote(str(program.with_name("quoratectl")))
        # Writes are not repeated, so they get time to finish on a loaded machine.
        (tools / "quoratectl").write_text(
            f'#!/bin/sh\ncase "$*" in status|doctor|*--command-timeout*) exec {ctl} "$@" ;; esac\n'
            f'exec {ctl} --dial-timeout 15s --command-timeout 30s "$@"\n'
        )
        (tools / "quoratectl").chmod(0o755)
        self.bash = subprocess.Popen(
            ["bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=self.directory,
            env={"PATH": f"{tools}:{os.environ['PATH']}", "LC_ALL": "C"},
            start_new_session=True,
        )
        self.commands = 0
        self.run(PRELUDE)

    def run(self, command: str) -> tuple[bool, str]:
        """Returns whether the command succeeded, and its output. Answers a question with yes."""
        assert self.bash.stdin
        assert self.bash.stdout
        self.commands += 1
        # Background jobs keep writing to their file, so each command gets a new one.
        output = self.directory / f"output.{self.commands}"
        self.bash.stdin.write(f"failed=0; {{ {command}\n}} <<<y &>{output.name}; echo $failed\n")
        self.bash.stdin.flush()
        succeeded = self.bash.stdout.readline() == "0\n"
        return succeeded, output.read_text().replace("[y/N] ", "[y/N] y\n")

    def close(self) -> None:
        os.killpg(self.bash.pid, signal.SIGKILL)
        self.bash.wait()
        run("umount", "--lazy", self.directory)


def perform(shell: Shell, step: Step) -> bool:
    command = substitute(step.command, step.varies)
    print(f"$ {command}", flush=True)
    deadline = time.monotonic() + (RETRY_SECONDS if READS.match(command) else 0)
    while True:
        succeeded, output = shell.run(command)
        if step.shown:
            passed = matches(step.shown, output, step.varies)
        else:
            # A background job may log at any time.
            passed = succeeded and (step.shown is None or not output or " & " in command)
        if passed or time.monotonic() > deadline:
            break
        time.sleep(0.3)
    print(output, end="")
    if not passed:
        print(f"-- The page expects:\n{step.shown or 'success'}")
    return passed


def main() -> None:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    enter_namespaces()
    # Stop the members after `timeout` too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    security = (DOCS / "security.md").read_text()
    setup = security.split("## Start a three-member cluster with TLS\n")[1].split("\n## ")[0]
    page = (DOCS / "incidents.md").read_text()
    introduction, *incidents = re.split(r"(?m)^(?=## (?!Rehearsal))", page)
    if len(sys.argv) == 3:
        random.Random(sys.argv[2]).shuffle(incidents)
    rehearsal = [step for part in (setup, introduction, *incidents) for step in steps(part)]
    began = time.monotonic()
    shell = Shell(Path(sys.argv[1]).resolve())
    try:
        if not all(perform(shell, step) for step in rehearsal):
            for log in sorted(shell.directory.glob("*.log")):
                print(f"-- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
            sys.exit("the rehearsal of incidents.md failed")
    finally:
        shell.close()
    print(f"the rehearsal of incidents.md: {len(rehearsal)} steps, {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()

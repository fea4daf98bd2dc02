"""Runs the commands of a page of the manual, and compares their output with the page's.

All code blocks run in one shell. A `sh` block must succeed. In a `console` block, each `$ ` command
must print the lines below it, and succeed unless those show a failure. In that output:

- `…` matches any text within a line, and a line of only `…` matches any lines.
- IDs, timestamps and the name in `Leader: a.` match any others.
- A word listed in an earlier `<!-- varies: WORD... -->` matches any word. Its real value replaces it
  in the rest of that section.

Commands that only read are repeated until they match, as an operator would repeat them.

The commands that cause an incident are in faults.md. A page marks their place with a comment.
"""

import re
import textwrap
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from launcher import Process

DOCS = Path(__file__).resolve().parents[3] / "docs"
FAULTS = Path(__file__).with_name("faults.md")
FAULT_MARKER = "<!-- faults.md -->"
# The sections of production.md that lead to a cluster with users and a backup.
SETUP = ["Install", "Create the cluster", "Add users", "Start the backup"]
RETRY_SECONDS = 90
COMMAND_SECONDS = 300
ELEMENT = re.compile(
    r"^#+ (?P<heading>[^\n]+)|<!-- varies: (?P<varies>[^\n]+) -->"
    r"|^ *```(?P<language>[^\n]+)\n(?P<code>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)
READS = re.compile(
    r"ssh \w+ journalctl|(\(\. \S+ )?quoratectl (--endpoints \S+ )?"
    r"(status|doctor|du|get|history|alarm list|backup (list|verify))\b"
)
FAILURE = re.compile(r"FAIL|WARN|[Ee]rror|for the cause")
# An operator would wait ten minutes for these warnings to end.
PAST_TROUBLE = re.compile(r"WARN +(errors|refusals|requests|elections|links):")
WILDCARDS = {
    "…": r"[^\n]*",
    r"Leader: a\.": r"Leader: [a-f]\.",
    r"\b[0-9a-f]{16}\b": r"[0-9a-f]{1,16}",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": r"[\d-]+T[\d:.]+Z",
}


@dataclass
class Step:
    command: str
    shown: str | None  # None if the page does not show the output.
    varies: dict[str, str]  # From example to real value. The steps of a section share it.


def section(page: str, heading: str, docs: Path = DOCS) -> str:
    """The text up to the next heading, with its faults. It must have a code block."""
    text = (docs / f"{page}.md").read_text().split(f"## {heading}\n")[1].split("\n##")[0]
    assert "```" in text, f"{page}.md has no commands below {heading}"
    return with_faults(text, f"{page}.md: {heading}") if docs == DOCS else text


def with_faults(text: str, title: str) -> str:
    """Replaces the markers, in order, with the code blocks below that title in faults.md."""
    listed = FAULTS.read_text().partition(f"\n## {title}\n")[2].split("\n## ")[0]
    blocks = re.findall(r"(?ms)^```.*?^```$", listed)
    # Without its fault, a runbook could pass on a healthy cluster.
    assert text.count(FAULT_MARKER) == len(blocks), f"{title} needs one marker for each fault"
    for block in blocks:
        text = text.replace(FAULT_MARKER, block, 1)
    return text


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

    def __init__(self, prefix: list[str | Path], slowdown: int = 1) -> None:
        """`slowdown` multiplies the time limits."""
        self.bash, self.slowdown = Process(*prefix, "bash"), slowdown
        # Whether `doctor --strict` may still warn of an earlier incident.
        self.has_past = False
        self.run("trap failed=1 ERR")

    def run(self, command: str) -> tuple[bool, str]:
        """Returns whether the command succeeded, and its output. Answers a question with yes."""
        assert self.bash.child.stdin
        self.bash.log.write_text("")
        # The trap misses a failure at the start of a list with `&&`.
        script = f'failed=0; {{ {command}\n}} <<<y 2>&1; echo "[ended $failed$?]"\n'
        self.bash.child.stdin.write(script.encode())
        try:
            self.bash.expect("[ended ", COMMAND_SECONDS * self.slowdown)
        except AssertionError as error:
            error.add_note(self.bash.tail(30))
            raise
        output, _, status = self.bash.output().partition("[ended ")
        return status.startswith("00]"), output.replace("[y/N] ", "[y/N] y\n")


def warns_only_of_the_past(output: str) -> bool:
    findings = re.findall(r"(?m)^(?:FAIL|WARN|UNKNOWN).*", output)
    return bool(findings) and all(map(PAST_TROUBLE.match, findings))


def perform(shell: Shell, step: Step) -> None:
    command = substitute(step.command, step.varies)
    print(f"$ {command}", flush=True)
    deadline = time.monotonic() + (RETRY_SECONDS * shell.slowdown if READS.match(command) else 0)
    while True:
        passed, output = shell.run(command)
        passed = passed or shell.has_past and warns_only_of_the_past(output)
        if step.shown is not None:
            passed = passed or bool(FAILURE.search(step.shown))
            passed = passed and matches(step.shown, output, step.varies)
        if passed or time.monotonic() > deadline:
            break
        time.sleep(1)
    print(output, end="", flush=True)
    assert passed, f"`{command}` differs from the page, which expects:\n{step.shown or 'success'}"

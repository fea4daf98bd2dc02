"""Renders the programs' --help texts as man pages: man_pages.py BINARIES OUTPUT VERSION."""

import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

# Each page's name, and the command line that it describes.
PAGES = {
    "quorate": ["quorate"],
    "quorate-gateway": ["quorate", "gateway"],
    "quoratectl": ["quoratectl"],
}

# A term, and its description if that is on the same line. A star marks quorate's own flags.
ENTRY = re.compile(r"(\*| ) {1,5}(\S.*?)(?: {2,}(\S.*))?")


@dataclass
class Help:
    paragraphs: list[str] = field(default_factory=list)
    usage: str = ""
    # Terms and their descriptions, by heading.
    sections: dict[str, list[tuple[str, str]]] = field(default_factory=dict)

    def commands(self) -> list[str]:
        groups = (entries for heading, entries in self.sections.items() if lists_commands(heading))
        return [term for entries in groups for term, _ in entries if term != "help"]


def lists_commands(heading: str) -> bool:
    return heading.lower().endswith("commands")


def read_help(binaries: Path, command: list[str]) -> Help:
    arguments = [str(binaries / command[0]), *command[1:], "--help"]
    text = subprocess.run(arguments, env={}, stdout=subprocess.PIPE, text=True, check=True).stdout
    parsed = Help()
    entries: list[tuple[str, str]] = []
    for block in re.split(r"\n\s*\n", text.strip()):
        lines = block.splitlines()
        if block.startswith("Usage:"):
            parsed.usage = "\n".join(line.removeprefix("Usage:").strip() for line in lines)
            continue
        if re.fullmatch(r"\S.*:", lines[0]) and len(lines) > 1:
            entries = parsed.sections.setdefault(lines.pop(0)[:-1], [])
        elif not block.startswith(" "):
            parsed.paragraphs.append(block)
            continue
        for line in lines:
            if entry := ENTRY.fullmatch(line):
                entries.append((entry[2] + entry[1].replace("*", " *").rstrip(), entry[3] or ""))
            else:
                term, description = entries.pop()
                entries.append((term, f"{description} {line.strip()}".strip()))
    return parsed


def escape(text: str) -> str:
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("`", r"\(ga")
    return re.sub(r"(?m)^(?=[.'])", r"\\&", text)


def render_entries(entries: list[tuple[str, str]]) -> Iterator[str]:
    for term, description in entries:
        if description:
            yield from (".TP", rf"\fB{escape(term)}\fR", escape(description))
        else:
            yield from (".PP", escape(term))


def render_commands(binaries: Path, command: list[str], parent: Help) -> Iterator[str]:
    """Describes each subcommand, without the options that it inherits."""
    inherited = {entry for entries in parent.sections.values() for entry in entries}
    for name in parent.commands():
        own = read_help(binaries, [*command, name])
        if not own.commands():
            yield from (f".SS {escape(own.usage.splitlines()[0])}", *map(escape, own.paragraphs))
            for entries in own.sections.values():
                kept = [it for it in entries if it not in inherited and "--help" not in it[0]]
                yield from render_entries(kept)
        yield from render_commands(binaries, [*command, name], own)


def render_page(binaries: Path, name: str, version: str) -> Iterator[str]:
    page = read_help(binaries, PAGES[name])
    summary = page.paragraphs[0].removeprefix(f"{name}: ").replace("\n", " ")
    yield from (f'.TH {name.upper()} 1 "" "quorate {version}"', ".nh", ".ad l")
    yield from (".SH NAME", rf"{escape(name)} \- {escape(summary)}")
    yield from (".SH SYNOPSIS", escape(page.usage).replace("\n", "\n.br\n"))
    if page.paragraphs[1:]:
        yield from (".SH DESCRIPTION", "\n.PP\n".join(map(escape, page.paragraphs[1:])))
    for heading, entries in page.sections.items():
        if not lists_commands(heading):
            yield from (f".SH {heading.upper()}", *render_entries(entries))
    if page.commands():
        yield from (".SH COMMANDS", *render_commands(binaries, PAGES[name], page))
    yield from (".SH SEE ALSO", ", ".join(f"{escape(it)}(1)" for it in PAGES if it != name))


def main() -> None:
    binaries, output, version = sys.argv[1:]
    for name in PAGES:
        lines = render_page(Path(binaries), name, version)
        Path(output, f"{name}.1").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()

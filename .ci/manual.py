#!/usr/bin/env python3
"""Checks the links of the manual, and adapts them for mdBook.

manual.py check [SITE]    checks links and anchors as GitHub renders them, and in a built site
manual.py preprocess      runs as the mdBook preprocessor that book.toml names
"""

import json
import posixpath
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parents[1]
FENCE = r"^[ \t]*(?P<fence>```+)[^`\n]*\n(?s:.*?)^[ \t]*(?P=fence)[ \t]*$"
CODE_SPAN = r"(?P<ticks>`+)(?:[^\n]|\n(?!\n))+?(?P=ticks)"
# Code is matched too, so that the links in it are skipped.
LINK = re.compile(
    rf"{FENCE}|{CODE_SPAN}|(?P<lead>\]\(|^\[[^]^\n]+\]: +|\b(?:src|href)=\")(?P<url>[^\s)\"]+)",
    re.MULTILINE,
)
HEADING = re.compile(rf"{FENCE}|^#+ +(?P<title>.+)|<a id=\"(?P<id>[^\"]+)\"", re.MULTILINE)
EXTERNAL = re.compile(r"[a-z][a-z0-9+.-]*:")
# A page's path in a comment, message, alert or chart value.
MENTION = r"\b(docs/[a-z0-9-]+|ARCHITECTURE|CONTRIBUTING|([a-z]+/)+(README|FORMATS))\.md(#[a-z0-9_-]+)?"


def git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).splitlines()


def resolve(page: str, url: str) -> tuple[str, str]:
    """Returns the path and the anchor that a relative URL on the page refers to."""
    path, _, anchor = unquote(url).partition("#")
    if not path:
        return page, anchor
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), path)), anchor


def links(page: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and URL of each relative link in a Markdown file."""
    text = (ROOT / page).read_text()
    for match in LINK.finditer(text):
        if match["url"] and not EXTERNAL.match(match["url"]):
            yield text.count("\n", 0, match.start()) + 1, match["url"]


@cache
def github_anchors(page: str) -> set[str]:
    anchors: set[str] = set()
    for match in HEADING.finditer((ROOT / page).read_text()):
        if match["id"]:
            anchors.add(match["id"])
        elif match["title"]:
            title = re.sub(r"\]\([^)]*\)", "", match["title"]).strip().lower()
            slug = anchor = re.sub(r"[^\w -]", "", title).replace(" ", "-")
            repeats = 0
            while anchor in anchors:
                repeats += 1
                anchor = f"{slug}-{repeats}"
            anchors.add(anchor)
    return anchors


def source_links(pages: list[str]) -> Iterator[tuple[str, str, str]]:
    """Yields the location, target and anchor of each link in the pages and in source files."""
    for page in pages:
        for line, url in links(page):
            yield f"{page}:{line}", *resolve(page, url)
    for found in git("grep", "--untracked", "-InoE", MENTION, "--", ":!*.md"):
        location, _, url = found.rpartition(":")
        yield location, *resolve("", url)


def check_sources() -> Iterator[str]:
    files = git("ls-files", "--cached", "--others", "--exclude-standard", "*.md")
    pages = [page for page in files if (ROOT / page).exists()]
    for location, path, anchor in source_links(pages):
        if path.startswith(("../", "/")) or not (ROOT / path).exists():
            yield f"{location}: {path} does not exist"
        elif anchor and path.endswith(".md") and anchor not in github_anchors(path):
            yield f"{location}: {path} has no #{anchor}"
    indexes = {"docs/README.md", "docs/SUMMARY.md"}
    manual = {page for page in pages if page.startswith("docs/")} - indexes
    for index in sorted(indexes):
        listed = {resolve(index, url)[0] for _, url in links(index)}
        yield from (f"{index}: {page} is not listed" for page in sorted(manual - listed))


class HtmlPage(HTMLParser):
    """The anchors and relative links of a built page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.urls: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base" and not EXTERNAL.match(value):
                self.urls.add(value)


def check_site(site: Path) -> Iterator[str]:
    pages = {str(path.relative_to(site)): HtmlPage(path) for path in site.rglob("*.html")}
    if "index.html" not in pages:
        yield f"{site} has no index.html"
    for name, page in sorted(pages.items()):
        for url in sorted(page.urls):
            path, anchor = resolve(name, url)
            if path.startswith(("../", "/")) or not (site / path).exists():
                yield f"site {name}: {path} does not exist"
            elif anchor and path in pages and anchor not in pages[path].anchors:
                yield f"site {name}: {path} has no #{anchor}"


def site_path(path: str) -> str:
    """Returns the place of a repository file in the book."""
    if path == "docs/README.md":
        return str(Path("index").with_suffix(".md"))
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return "source/" + re.sub(r"\W+", "-", path.removesuffix(".md")).strip("-").lower() + ".md"


def site_links(page: str, text: str, outside: list[str]) -> str:
    """Rewrites a page's links for the book, and adds their targets outside docs/ to the list."""

    def rewrite(match: re.Match[str]) -> str:
        if not match["url"] or EXTERNAL.match(match["url"]) or match["url"].startswith("#"):
            return match[0]
        path, anchor = resolve(page, match["url"])
        if not path.startswith("docs/") and path not in outside and (ROOT / path).exists():
            outside.append(path)
        url = posixpath.relpath(site_path(path), posixpath.dirname(site_path(page)) or ".")
        return match["lead"] + url + (anchor and f"#{anchor}")

    return LINK.sub(rewrite, text)


def as_markdown(path: str) -> str:
    file = ROOT / path
    text = "\n".join(git("ls-files", path)) if file.is_dir() else file.read_text()
    if file.suffix == ".md":
        return text
    language = "rust" if file.suffix == ".rs" else file.suffix[1:] or "text"
    return f"# {path}\n\n`````{language}\n{text.rstrip()}\n`````\n"


def preprocess(book: dict[str, Any]) -> None:
    """Makes the site self-contained: each linked file outside docs/ becomes a page of it."""
    outside: list[str] = []
    items = list(book["items"])
    for item in items:
        if "Chapter" in item:
            chapter = item["Chapter"]
            page = f"docs/{chapter['path']}"
            chapter["path"] = site_path(page)
            chapter["content"] = site_links(page, chapter["content"], outside)
            items += chapter["sub_items"]
    book["items"].append({"PartTitle": "Linked files"})
    for path in outside:  # The list grows if one of these files links to another.
        content = site_links(path, as_markdown(path), outside)
        chapter = {"name": path, "path": site_path(path), "content": content}
        book["items"].append({"Chapter": chapter | {"sub_items": [], "parent_names": []}})


def main() -> None:
    match sys.argv[1:]:
        case ["check", *sites]:
            problems = list(check_sources())
            for site in sites:
                problems += check_site(Path(site))
            print("\n".join(problems) or "all links work")
            sys.exit(bool(problems))
        case ["preprocess", "supports", _]:
            pass
        case ["preprocess"]:
            _, book = json.load(sys.stdin)
            preprocess(book)
            json.dump(book, sys.stdout)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

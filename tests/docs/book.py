"""Builds docs/ with mdBook into the directory given as the argument, and checks the site.

The pages link to files outside docs/ by relative paths, which work on a git host. mdBook sees only
one directory, so it gets a copy of docs/ with those files under repository/: Markdown as pages,
source files as plain text, and directories as lists of their files.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
SUMMARY = DOCS / "SUMMARY.md"
IMAGES = {".png", ".svg"}
# Matches code too, so that text in it that looks like a link is skipped.
LINK = re.compile(r"^ *```.*?^ *```|`[^`\n]*`|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)


def target_of(page: Path, path: str) -> Path:
    """Returns the file that a relative link in `page` names."""
    return Path(os.path.normpath(page.parent / unquote(path)))


def targets(page: Path) -> list[Path]:
    """Returns the local files that a Markdown page links to, in order."""
    return [target_of(page, link["path"]) for link in LINK.finditer(page.read_text("utf-8")) if link["path"]]


def check_contents() -> list[str]:
    """Checks that linked files exist, and that both tables of contents list every page."""
    chapters = [page for page in targets(SUMMARY) if page.is_file()]
    pages = set(DOCS.rglob("*.md")) - {SUMMARY}
    problems = []
    for page in sorted(pages):
        index = (DOCS if page.name == "README.md" else page.parent) / "README.md"
        if page != index and page not in targets(index):
            problems.append(f"{index.relative_to(ROOT)} does not list {page.relative_to(ROOT)}")
    for page in [SUMMARY, *chapters]:
        for target in targets(page):
            if not (target.exists() and target.is_relative_to(ROOT)):
                problems.append(f"{page.relative_to(ROOT)} links to {os.path.relpath(target, ROOT)}, which is missing")
            elif target.suffix == ".md" and target != SUMMARY:
                pages.add(target)
    return problems + [
        f"docs/SUMMARY.md does not list {page.relative_to(ROOT)}" for page in sorted(pages - {*chapters})
    ]


def staged(path: Path) -> Path:
    """Returns where a file or directory of the repository goes in mdBook's source directory."""
    is_page = path.suffix == ".md" and path != SUMMARY
    if path.is_relative_to(DOCS) and path.is_file() and (is_page or path.suffix != ".md"):
        return path.relative_to(DOCS)
    copy = "repository" / path.relative_to(ROOT)
    return copy if is_page or path.suffix in IMAGES else copy.with_name(copy.name + ".txt")


def stage_page(page: Path, copy: Path, source: Path) -> None:
    """Writes `page` to `copy`, and copies the other files that it links to into `source`."""

    def relink(link: re.Match[str]) -> str:
        if not link["path"]:
            return link[0]
        target = target_of(page, link["path"])
        destination = source / staged(target)
        destination.parent.mkdir(parents=True, exist_ok=True)
        if target.is_dir():
            destination.write_text("".join(f"{file.relative_to(ROOT)}\n" for file in sorted(target.iterdir())), "utf-8")
        elif destination.suffix != ".md":
            shutil.copyfile(target, destination)
        return f"]({os.path.relpath(destination, copy.parent)}{link['anchor'] or ''})"

    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(LINK.sub(relink, page.read_text("utf-8")), "utf-8")


def build(site: Path) -> list[str]:
    """Builds the site. Returns mdBook's warnings, such as for text that it takes for an HTML tag."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory)
        shutil.copy(DOCS / "book.toml", source)
        stage_page(SUMMARY, source / SUMMARY.name, source)
        for page in targets(SUMMARY):
            stage_page(page, source / staged(page), source)
        command = ["mdbook", "build", "--dest-dir", str(site), directory]
        done = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        sys.exit(done.stderr)
    return [line for line in done.stderr.splitlines() if "WARN" in line or "ERROR" in line]


class HtmlPage(HTMLParser):
    """The anchors and links of a built page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.append(value)


def check_site(site: Path) -> list[str]:
    """Checks that every local link of the built site leads to a file of the site, and to its anchor."""
    pages = {path: HtmlPage(path) for path in sorted(site.rglob("*.html"))}
    problems = []
    for path, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            target = target_of(path, url.path) if url.path else path
            if not (target.is_file() and target.is_relative_to(site)):
                problems.append(f"{path.relative_to(site)} links to {link}, which is not in the site")
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                problems.append(f"{path.relative_to(site)} links to {link}, but that page has no such heading")
    return problems


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    problems = check_contents() or build(site) + check_site(site)
    if problems:
        sys.exit("\n".join(problems))
    print(site / "index.html")


if __name__ == "__main__":
    main()

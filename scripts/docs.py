#!/usr/bin/env python3
"""Builds the manual as a site with mdBook, and checks its links. The site works from a disk, without a network.

    scripts/docs.py DIRECTORY

Its pages are those of docs/SUMMARY.md, which may lie outside docs/. A link to any other file of the repository leads
below SOURCE_URL if that is set. Otherwise it becomes text, followed by the file's path.
"""

import os
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parents[1]
SUMMARY = "docs/SUMMARY.md"
SETTINGS = ROOT / "scripts/docs"
# A block of code, which stays as it is, or else a link or a picture.
LINK = re.compile(r"```.*?```|(?P<bang>!?)\[(?P<text>[^\[\]]*)\]\((?P<target>[^)\s]+)\)", re.DOTALL)


def resolve(page: str, target: str) -> str:
    """The path in the repository to which a link in `page` leads."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), target))


def place(path: str) -> str:
    """Where a file of the repository lies among mdBook's sources."""
    inside = path.removeprefix("docs/") if path.startswith("docs/") else f"project/{path}"
    return re.sub(r"README\.md$", "index.md", inside)


def rewrite(page: str, pages: set[str], pictures: set[str]) -> str:
    """The text of a page with links that work in the site. Adds the pictures that it needs to `pictures`."""

    def replace(link: re.Match[str]) -> str:
        if not link["target"] or link["target"].startswith("#") or "://" in link["target"]:
            return link[0]
        file, mark, heading = link["target"].partition("#")
        path = resolve(page, file)
        if path.endswith((".png", ".svg")):
            pictures.add(path)
        if path in pages or path in pictures:
            target = posixpath.relpath(place(path), posixpath.dirname(place(page)))
        elif source := os.environ.get("SOURCE_URL"):
            target = f"{source.rstrip('/')}/{path}"
        else:
            return f"{link['text']} (`{path}` in the source)"
        return f"{link['bang']}[{link['text']}]({target}{mark}{heading})"

    return LINK.sub(replace, (ROOT / page).read_text(encoding="utf-8"))


def stage(folder: Path) -> None:
    """Writes mdBook's sources into `folder`."""
    links = LINK.finditer((ROOT / SUMMARY).read_text(encoding="utf-8"))
    pages = {resolve(SUMMARY, link["target"]) for link in links}
    pictures: set[str] = set()
    files = {page: rewrite(page, pages, pictures).encode() for page in [SUMMARY, *pages]}
    files |= {picture: (ROOT / picture).read_bytes() for picture in pictures}
    for path, content in files.items():
        file = folder / place(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)


class Page(HTMLParser):
    """The IDs and the links of a page of the site."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.ids: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.ids.add(value)
            elif value and name in ("href", "src") and tag != "base" and "://" not in value:
                self.links.add(unquote(value))


def broken_links(site: Path) -> list[str]:
    """The links that lead to no file or heading. mdBook may name a heading differently than the pages assume."""
    pages = {file: Page(file) for file in site.rglob("*.html")}
    broken = []
    for file, page in pages.items():
        for link in page.links:
            path, _, heading = link.partition("#")
            target = (file.parent / path).resolve() if path else file
            if not target.exists() or (heading and target in pages and heading not in pages[target].ids):
                broken.append(f"{file.relative_to(site)}: {link}")
    return sorted(broken)


def main(out: Path) -> None:
    """Replaces the site in `out`."""
    if out.exists() and any(out.iterdir()) and not (out / "toc.html").exists():
        raise SystemExit(f"{out} has other files than a built manual: name an empty or new directory")
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(SETTINGS, folder, dirs_exist_ok=True)
        stage(Path(folder, "src"))
        subprocess.run(["mdbook", "build", "--dest-dir", out, folder], check=True)
    if broken := broken_links(out):
        raise SystemExit("\n".join(["these links of the site are broken:", *broken]))
    print(f"the manual is in {out}/index.html")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    main(Path(sys.argv[1]).resolve())

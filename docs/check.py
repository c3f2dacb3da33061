#!/usr/bin/env python3
"""Checks the references in code and documents. `make lint-quick` runs this script.

- Every cited row (J7, F5) has a hidden anchor, such as `<a id="j7"></a>`, in docs/reference/session-behaviour.md.
- Every relative link in a page, and every mention of a page under docs/, points to an existing file. An anchor
  must match a heading or a hidden anchor in that file.
- A page that the Debian package ships links only to files that the package ships in the same relative location.

Prints `file:line: problem; fix` for each problem, and exits with code 1 if there are any.
"""
import glob
import os
import re
import sys
import tomllib
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ROWS_PAGE = ROOT / "docs/reference/session-behaviour.md"
PACKAGE_MANIFEST = ROOT / "node/Cargo.toml"
PACKAGE_DOCS = Path("usr/share/doc/tidegate")
CODE = {".rs", ".c", ".h", ".toml", ".sh", ".py", ".service", ".timer", ".yml"}

ROW = re.compile(r"\b[JF][1-9]\d?\b")
# Tests have addresses named B4 and B6, so in code a B row only counts as cited inside a comment.
ROW_IN_TEXT = re.compile(r"\b[JFB][1-9]\d?\b")
HIDDEN_ANCHOR = re.compile(r'<a id="([^"\s]+)"></a>')
CODE_SPAN = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\(([^()\s]+)\)|^\[[^\]]+\]: *(\S+)|\b(?:src|href)=\"([^\"]+)\"")
PAGE_NAMED = re.compile(rf"(?:(?<![\w./-])|(?<={PACKAGE_DOCS}/))docs/[\w./-]+\.md(?:#[\w-]+)?")
HAS_SCHEME = re.compile(r"[a-z][a-z+.-]*:")


def files():
    """Yields all pages and source files, except build output and hidden directories."""
    for folder, folders, names in os.walk(ROOT):
        folders[:] = sorted(f for f in folders if f != "target" and not f.startswith("."))
        for path in (Path(folder, name) for name in sorted(names)):
            if path.suffix in CODE | {".md"} or path.name == "Makefile":
                yield path


def without_code_blocks(text):
    """Yields the lines of a page, with the lines of fenced code blocks replaced by empty strings."""
    inside = False
    for line in text.splitlines():
        fence = line.lstrip().startswith("```")
        yield "" if fence or inside else line
        inside ^= fence


def hidden_anchors(page):
    """Returns the IDs of a page's hidden anchors, except those that are only quoted as code."""
    lines = without_code_blocks(page.read_text())
    return {anchor for line in lines for anchor in HIDDEN_ANCHOR.findall(CODE_SPAN.sub("", line))}


@cache
def anchors(page):
    """Returns a page's hidden anchors, and the anchors that GitHub generates for its headings."""
    found = set()
    for line in without_code_blocks(page.read_text()):
        heading = re.match(r"#{1,6} +(.*?)[ #]*$", line)
        if heading:
            text = re.sub(r"\]\([^)]*\)", "", HIDDEN_ANCHOR.sub("", heading[1])).lower()
            anchor = first = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
            suffix = 0
            while anchor in found:
                suffix += 1
                anchor = f"{first}-{suffix}"
            found.add(anchor)
    return found | hidden_anchors(page)


def link_problem(folder, target):
    """Returns the problem and its fix if a link relative to `folder` is broken, or None if the link is valid."""
    path, _, anchor = target.partition("#")
    page = folder / path
    if not page.exists():
        return f"`{target}` does not exist; correct the path or create the file"
    if anchor and page.suffix == ".md" and anchor not in anchors(page):
        return f"`{target}` matches no heading or anchor; use an anchor from {page.resolve().relative_to(ROOT)}"
    return None


def packaged_files() -> set[Path]:
    """Returns the source files that the package installs under PACKAGE_DOCS, at their path in the source tree."""
    assets = tomllib.loads(PACKAGE_MANIFEST.read_text())["package"]["metadata"]["deb"]["assets"]
    packaged: set[Path] = set()
    for pattern, destination, _mode in assets:
        # Like cargo-deb, keep the part of the path from the first wildcard on, or else the file name.
        parts = Path(pattern).parts
        start = next((index for index, part in enumerate(parts) if re.search(r"[*?\[]", part)), len(parts) - 1)
        for match in glob.glob(pattern, root_dir=PACKAGE_MANIFEST.parent, recursive=True):
            source = Path(os.path.normpath(PACKAGE_MANIFEST.parent / match))
            installed = Path(destination, *Path(match).parts[start:]) if destination.endswith("/") else Path(destination)
            if source.is_file() and installed == PACKAGE_DOCS / source.relative_to(ROOT):
                packaged.add(source)
    return packaged


def packaging_problem(folder: Path, link: str, packaged: set[Path]) -> str | None:
    """Returns a message if the link works in the source tree but would be broken in the installed package."""
    target = Path(os.path.normpath(folder / link.partition("#")[0]))
    if not target.exists() or any(file.is_relative_to(target) for file in packaged):
        return None
    manifest = PACKAGE_MANIFEST.relative_to(ROOT)
    return f"`{link}` is not in the Debian package; add it to `assets` in {manifest}, or remove the link"


def main():
    rows = hidden_anchors(ROWS_PAGE) if ROWS_PAGE.exists() else set()
    packaged = packaged_files()
    cited = linked = 0
    problems = []
    for path in files():
        is_page = path.suffix == ".md"
        text = path.read_text()
        lines = text.splitlines()
        prose = list(without_code_blocks(text)) if is_page else lines
        for number, (line, prose_line) in enumerate(zip(lines, prose), 1):
            found = []
            # The page that defines the rows may also mention rows that are not implemented.
            if path != ROWS_PAGE:
                comment = line if is_page else line.partition("//")[2]
                for row in sorted({*ROW.findall(line), *ROW_IN_TEXT.findall(comment)}):
                    cited += 1
                    if row.lower() not in rows:
                        where = ROWS_PAGE.relative_to(ROOT)
                        found.append(f"row {row} has no anchor in {where}; cite an existing row or add the anchor")
            targets = [(ROOT, page) for page in PAGE_NAMED.findall(line)]
            if is_page:
                links = ("".join(groups) for groups in LINK.findall(CODE_SPAN.sub("", prose_line)))
                for link in links:
                    if not HAS_SCHEME.match(link):
                        targets.append((path if link.startswith("#") else path.parent, link))
                        if path in packaged and (problem := packaging_problem(path.parent, link, packaged)):
                            found.append(problem)
            linked += len(targets)
            found += filter(None, (link_problem(*target) for target in targets))
            problems += (f"{path.relative_to(ROOT)}:{number}: {message}" for message in found)
    print("\n".join(problems + [f"docs/check.py: {cited} cited rows and {linked} links checked, {len(problems)} broken"]))
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())

"""Tests that links in the Markdown files and citations in the code point to existing files and headings."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from tests.support.paths import DOCS, ROOT

PAGE_PATTERNS = ("*.md", "docs/**/*.md", "deploy/*.md", "examples/**/*.md")
CITING_PATTERNS = ("src/**/*.py", "tests/**/*.py", "bench/**/*.py", "examples/**/*.py", "deploy/**/*")
CITATION = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")


def read_prose(page: Path) -> str:
    """Return the text of a page without its fenced code blocks."""
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def heading_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings. Repeated headings get a numeric suffix."""
    headings = re.findall(r"^#+ (.*)", read_prose(page), re.MULTILINE)
    counts = Counter(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)
    return {f"{slug}-{number}" if number else slug for slug, count in counts.items() for number in range(count)}


def relative_links(page: Path) -> list[str]:
    text = re.sub(r"`[^`\n]*`", "", read_prose(page))
    return [link for link in re.findall(r"\]\(([^)\s]+)", text) if not re.match(r"[a-z]+:", link)]


def is_valid_link(page: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or target.suffix != ".md" or anchor in heading_anchors(target))


def test_relative_links_resolve() -> None:
    links = [(page, link) for pattern in PAGE_PATTERNS for page in ROOT.glob(pattern) for link in relative_links(page)]
    assert links
    assert [f"{page.relative_to(ROOT)}: {link}" for page, link in links if not is_valid_link(page, link)] == []


def test_navigation_lists_exactly_the_existing_pages() -> None:
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:\n")[2]
    listed = set(re.findall(r"\S+\.md$", navigation, re.MULTILINE))
    assert listed == {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")}


def test_pages_cited_in_code_exist() -> None:
    files = [path for pattern in CITING_PATTERNS for path in ROOT.glob(pattern) if path.is_file()]
    citations = [(path, page) for path in files for page in CITATION.findall(path.read_text(encoding="utf-8"))]
    assert citations
    assert [f"{path}: {page}" for path, page in citations if not is_valid_link(ROOT / "README.md", page)] == []

"""Tests that links in the Markdown files and citations in the code point to existing files and headings."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from quorate.common.docs_links import docs_link
from scripts.release.prepare import CITATION
from tests.support.paths import DOCS, ROOT

PAGE_PATTERNS = ("*.md", "docs/**/*.md", "deploy/*.md", "examples/**/*.md")
CITING_PATTERNS = ("src/**/*.py", "tests/**/*.py", "bench/**/*.py", "examples/**/*.py", "deploy/**/*")
REPOSITORY_PATH = re.compile(r"(?<![\w/.-])(?:docs|deploy|examples)/\w|\w\.md\b")
PAGE_READERS = ("lab/reading.py", "cli/lab/docs.py")
"""The modules that open the installed pages, and therefore name their files."""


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
    generated = {"examples.md", "zh/examples.md"}  # See scripts/docs/source_pages.py.
    assert listed == generated | {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")}


def test_pages_cited_in_code_exist() -> None:
    files = [path for pattern in CITING_PATTERNS for path in ROOT.glob(pattern) if path.is_file()]
    citations = [(path, page) for path in files for page in CITATION.findall(path.read_text(encoding="utf-8"))]
    assert citations
    assert [f"{path}: {page}" for path, page in citations if not is_valid_link(ROOT / "README.md", page)] == []


def cited_paths(source: str) -> Iterator[tuple[str, bool]]:
    """Yield each string that a user can see and that names a repository file, and whether it becomes a link."""
    if not REPOSITORY_PATH.search(source) and "docs_links" not in source:
        return
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    linked: set[ast.AST] = set()
    for node in nodes:
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("docs_link", "docs_help"):
            linked.update(node.args)
        elif isinstance(node, ast.FunctionDef):
            if any(re.search(r"\.(command|group)\b", ast.unparse(each)) for each in node.decorator_list):
                docstrings.difference_update(ast.walk(node.body[0]))  # Click prints it.
        elif isinstance(node, ast.Constant) and node not in docstrings:
            text = str(node.value)
            if node in linked or REPOSITORY_PATH.search(text):
                yield text, node in linked


def test_messages_cite_pages_only_through_links_that_open() -> None:
    package = ROOT / "src/quorate"
    files = set(package.rglob("*.py")) - {package / name for name in PAGE_READERS}
    cited = [(file, *each) for file in files for each in cited_paths(file.read_text(encoding="utf-8"))]
    assert cited
    assert [(file, text) for file, text, is_link in cited if not is_link] == [], "use docs_link() or docs_help()"
    for page in {text for _, text, _ in cited}:
        result = CliRunner().invoke(main, docs_link(page, "").strip("`").split()[1:])
        assert result.exit_code == 0 and result.output.startswith("##" if "#" in page else "# "), result.output
        assert "<!-- generate" not in result.output, f"only the site has all of {page}"


def test_browser_pages_cite_no_repository_file() -> None:
    files = [file for suffix in ("js", "html") for file in (ROOT / "src").rglob(f"*.{suffix}")]
    assert [file for file in files if CITATION.search(file.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "source",
    ['raise Error(f"{x} (docs/index.md)")', 'log("see backup.md")', '@click.command()\ndef f(): "See deploy/x.yml"'],
)
def test_citation_without_a_link_is_detected(source: str) -> None:
    assert [is_link for _, is_link in cited_paths(source)] == [False]


@pytest.mark.parametrize("page", ["../README.md", "missing.md", "index.md#missing"])
def test_docs_command_refuses_an_unknown_page(page: str) -> None:
    assert CliRunner().invoke(main, ["docs", page]).exit_code == 2


def test_docs_command_prints_no_comments_for_tests_or_releases() -> None:
    text = CliRunner().invoke(main, ["docs", "operations/deploy.md"]).output
    assert "Quorate is not on PyPI" in text and "<!--" not in text

"""MkDocs hook that publishes the repository files that the documentation links to.

Pages link to code with ordinary relative paths, such as `../../src/quorate/node/node.py`, which work in a checkout. The
site contains only `docs/`, so this hook adds a highlighted copy of each linked file under `source/` and rewrites the
links. A linked directory becomes a list of its files. A link to a missing file is left alone, and fails the build.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=\]\()\.\./[^)#\s]*")
FRONT_MATTER = "---\nsearch:\n  exclude: true\nhide: [navigation, toc]\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    linked = {
        target
        for file in files.documentation_pages()
        for link in LINK.findall(file.content_string)
        if (target := repository_target(file.src_uri, link)) is not None
    }
    children = {child for target in linked if target.is_dir() for child in list_directory(target)}
    for path in sorted(linked | children):
        content = FRONT_MATTER + render(path)
        files.append(File.generated(config, page_uri(path), content=content, inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    def rewrite(match: re.Match[str]) -> str:
        target = repository_target(page.file.src_uri, match[0])
        return match[0] if target is None else relative_link(page.file.src_uri, target)

    return markdown if page.file.src_uri.startswith("source/") else LINK.sub(rewrite, markdown)


def repository_target(uri: str, link: str) -> Path | None:
    """Return the target of a link in the page at `uri`, or None if it is missing or is part of the site."""
    target = ((DOCS / uri).parent / link).resolve()
    return target if target.exists() and ROOT in target.parents and not target.is_relative_to(DOCS) else None


def list_directory(path: Path) -> list[Path]:
    return sorted(child for child in path.iterdir() if child.is_file() and not child.name.startswith("."))


def page_uri(path: Path) -> str:
    return f"source/{path.relative_to(ROOT).as_posix()}{'/index.md' if path.is_dir() else '.md'}"


def relative_link(uri: str, target: Path) -> str:
    return posixpath.relpath(page_uri(target), posixpath.dirname(uri) or ".")


def render(path: Path) -> str:
    title = f"# `{path.relative_to(ROOT).as_posix()}`\n\n"
    if path.is_dir():
        links = (f"- [`{child.name}`]({relative_link(page_uri(path), child)})\n" for child in list_directory(path))
        return title + "".join(links)
    content = path.read_bytes()
    if b"\0" in content:
        return f"{title}This is a binary file of {len(content):,} bytes.\n"
    fence = "`" * 8  # longer than any fence inside the file
    language = path.suffix.removeprefix(".") or "text"
    return f'{title}{fence}{language} linenums="1"\n{content.decode()}\n{fence}\n'

"""MkDocs hook that publishes the repository files that the documentation links to.

Pages link to code with ordinary relative paths, such as `../../src/quorate/node/node.py`, which work in a checkout. The
site contains only `docs/`, so this hook adds a page for each linked file under `source/` and rewrites the links. Code
is highlighted, Markdown is rendered, and a directory becomes a table of its contents. Everything that these pages link
to is published too. A link to a missing file is left alone, and fails the build.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Container, Iterable
from functools import cache
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexer import Lexer
from pygments.lexers import TextLexer, find_lexer_class_for_filename

from quorate.lab.demos.api import DEMO_NAMES
from quorate.lab.reading import SOURCES, reading_links

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LINK = re.compile(r"(?<=\]\()[\w.][\w./-]*(?=[)#])")
DOCSTRING_SUMMARY = re.compile(r'r?"""(.+?)(?:"""|\n\n)', re.DOTALL)
FRONT_MATTER = "---\ntitle: '{name}'\nsource: '{name}'\nsearch:\n  exclude: true\nhide: [navigation, toc]\n---\n"
FORMATTER = HtmlFormatter(linenos="table", wrapcode=True)
NAVIGATION_PAGES = {ROOT / "examples/README.md": "examples.md", ROOT / "examples/README.zh-CN.md": "zh/examples.md"}
"""Files outside `docs/` that become ordinary pages, with an entry in the navigation and in the search index."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    pending = [
        target
        for file in files.documentation_pages()
        for target in linked_paths(DOCS / file.src_uri, file.content_string)
    ]
    pending += [ROOT / reading_links(name).source[1:] for name in (*SOURCES, *DEMO_NAMES)]  # The laboratory's links.
    pending += NAVIGATION_PAGES
    published: set[Path] = set()
    while pending:
        path = pending.pop()
        if path not in published and not path.is_relative_to(DOCS):
            published.add(path)
            if path.is_dir():
                pending += list_directory(path)
            elif path.suffix == ".md":
                pending += linked_paths(path, path.read_text(encoding="utf-8"))
    for path, uri in NAVIGATION_PAGES.items():
        front_matter = f"---\nsource: '{path.relative_to(ROOT).as_posix()}'\nhide: [navigation, toc]\n---\n"
        content = front_matter + rewrite_links(path, path.read_text(encoding="utf-8"))
        files.append(File.generated(config, uri, content=content))
    for path in sorted(published - NAVIGATION_PAGES.keys()):
        content = FRONT_MATTER.format(name=path.relative_to(ROOT).as_posix()) + render(path, published)
        files.append(File.generated(config, page_uri(path), content=content, inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    return markdown if "source" in page.meta else rewrite_links(DOCS / page.file.src_uri, markdown)


def on_page_content(content: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Append the listing to the page of a source file. Passing it through Markdown would slow down the build."""
    if "source" not in page.meta or (path := ROOT / page.meta["source"]).is_dir() or path.suffix == ".md":
        return content
    data = path.read_bytes()
    if b"\0" in data or path.suffix == ".bin":
        return f"{content}<p>This is a binary file of {len(data):,} bytes.</p>"
    if not data:
        return f"{content}<p>This file is empty.</p>"
    return f"{content}{highlight(data.decode(), lexer_for(path.suffix), FORMATTER)}"


@cache
def lexer_for(suffix: str) -> Lexer:
    return (find_lexer_class_for_filename(f"file{suffix}") or TextLexer)(stripnl=False)


def resolve(origin: Path, link: str) -> Path | None:
    """Return the target of a link in the file `origin`, or None if the repository does not contain it."""
    target = (origin.parent / link).resolve()
    return target if target.exists() and ROOT in target.parents else None


def linked_paths(origin: Path, markdown: str) -> Iterable[Path]:
    return filter(None, (resolve(origin, link) for link in LINK.findall(markdown)))


def rewrite_links(origin: Path, markdown: str) -> str:
    def rewrite(match: re.Match[str]) -> str:
        target = resolve(origin, match[0])
        return match[0] if target is None else relative_link(origin, target)

    return LINK.sub(rewrite, markdown)


def list_directory(path: Path) -> list[Path]:
    """Return the subdirectories and then the files, without hidden files and the output of compilers."""
    children = (child for child in path.iterdir() if not re.search(r"^\.|^__pycache__$|\.(so|pyd)$", child.name))
    return sorted(children, key=lambda child: (child.is_file(), child.name))


def page_uri(path: Path) -> str:
    if path in NAVIGATION_PAGES:
        return NAVIGATION_PAGES[path]
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    # MkDocs omits hidden directories, such as .github. The URL of a directory's own page ends with index.html.
    name = path.relative_to(ROOT).as_posix().removeprefix(".").replace("index.html", "index-html")
    return f"source/{name}{'/index.md' if path.is_dir() else '.md'}"


def relative_link(origin: Path, target: Path) -> str:
    return posixpath.relpath(page_uri(target), posixpath.dirname(page_uri(origin)) or ".")


def render(path: Path, published: Container[Path]) -> str:
    """Return the Markdown of a page. It starts with the path, in which each published directory is a link."""
    parts = [
        f"[`{part.name}`]({relative_link(path, part)})" if part in published else f"`{part.name}`"
        for part in reversed(path.parents)
        if ROOT in part.parents
    ]
    location = " / ".join([*parts, f"`{path.name}`"]) + "\n{ .source-path }\n\n"
    if path.suffix == ".md":
        return location + rewrite_links(path, path.read_text(encoding="utf-8"))
    return f"{location}# {label(path)}\n\n{render_directory(path) if path.is_dir() else ''}"


def render_directory(path: Path) -> str:
    entries = {f"[{label(child)}]({relative_link(path, child)})": summary(child) for child in list_directory(path)}
    if not any(entries.values()):
        return "".join(f"- {link}\n" for link in entries)
    rows = "".join(f"| {link} | {text} |\n" for link, text in entries.items())
    return f"{summary(path)}\n\n| Name | Summary |\n| --- | --- |\n{rows}"


def label(path: Path) -> str:
    return f"`{path.name}/`" if path.is_dir() else f"`{path.name}`"


def summary(path: Path) -> str:
    """Return the first paragraph of a Python module's or package's docstring, or "" if there is none."""
    module = path / "__init__.py" if path.is_dir() else path
    if module.suffix != ".py" or not module.exists():
        return ""
    match = DOCSTRING_SUMMARY.match(module.read_text(encoding="utf-8"))
    return " ".join(match[1].split()) if match else ""

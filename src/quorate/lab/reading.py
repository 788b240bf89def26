"""Serves the course and Quorate's source as web pages, so that the laboratory's links open without the internet.

A page's URL is the file's path in the repository, which keeps the relative links of the lessons valid. A request can
only select from the list of these files.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from html import escape
from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Final
from urllib.parse import urljoin

import msgspec
from markdown_it import MarkdownIt
from pygments import highlight
from pygments.formatters.html import HtmlFormatter
from pygments.lexers.python import PythonLexer

from quorate.lab.demos.api import DEMO_NAMES, load_demo
from quorate.net.http1.messages import Response, text_response
from quorate.player.text import Text
from quorate.services.web import CONTENT_TYPES, RESPONSE_HEADERS

PACKAGE_DIR: Final = Path(__file__).resolve().parents[1]
COURSE_FILES: Final = ("concepts/*.md", "zh/concepts/*.md", "images/concepts/*.svg", "images/shop-partition.png")
"""The files of `docs_dir()` that the laboratory serves."""
IMAGE_HEADERS: Final = (("content-security-policy", "default-src 'none'; style-src 'unsafe-inline'"),)

SOURCES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "paxos": "lab/textbook/single_decree_paxos/proposer.py",
        "multi-paxos": "consensus/paxos/replica.py",
        "raft": "consensus/raft/replica.py",
        "zab": "consensus/zab/replica.py",
        "floodset": "lab/textbook/floodset/floodset.py",
        "two-phase-commit": "lab/textbook/two_phase_commit/coordinator.py",
        "crdt": "crdt/replica.py",
    }
)
LESSONS: Final[Mapping[str, Text | str]] = MappingProxyType(
    {
        "multi-paxos": "paxos.md#multi-paxos",
        "duelling-proposers": "paxos.md",
        "split-vote": "raft.md",
        "figure-8": "raft.md",
        "coordinator-crash": "two-phase-commit.md",
        "floodset": Text("failure-detection.md#synchronous-consensus"),
        "crdt": "crdts.md",
    }
)
"""The protocols and scenarios whose lesson has another name."""

_PAGE: Final = """<!doctype html>
<html lang="{language}">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title} · Quorate</title>
<link rel="icon" href="/-/icon.svg">
<link rel="stylesheet" href="/-/base.css">
<link rel="stylesheet" href="/-/reading.css">
<script src="/-/reading.js"></script>
</head>
<body>
<header id="top">
<a class="brand" href="/"><img src="/-/icon.svg" alt=""><b>Quorate</b></a>
<nav class="tools"><a href="/">{laboratory}</a><a href="{index}">{course}</a></nav>
</header>
<main class="card">{body}</main>
</body>
</html>
"""


class ReadingLinks(msgspec.Struct, frozen=True):
    """The URLs of a lesson, by language, and of the code that it explains."""

    lesson: Mapping[str, str]
    source: str


def reading_links(name: str) -> ReadingLinks:
    """Return the links for a protocol or a scenario."""
    lesson = LESSONS.get(name, f"{name}.md")
    chinese = lesson.in_chinese() if isinstance(lesson, Text) else lesson
    source = f"quorate/{SOURCES[name]}" if name in SOURCES else f"{load_demo(name).run.__module__.replace('.', '/')}.py"
    return ReadingLinks({"en": f"/docs/concepts/{lesson}", "zh": f"/docs/zh/concepts/{chinese}"}, f"/src/{source}")


def add_laboratory_link(html: str, path: str, laboratory_url: str) -> str:
    """Add a link to the laboratory below a page's title. The Markdown has none, because GitHub could not open it.

    Args:
        html: A rendered page. Only the lessons, their index and the laboratory's guide get a link.
        path: The page's Markdown file, relative to `docs_dir()`.
        laboratory_url: The URL of the laboratory, as seen from that page.
    """
    name = path.removeprefix("zh/").removesuffix(".md")
    if name in ("concepts/index", "guides/laboratory"):
        text, fragment = Text("Open the laboratory"), ""
    elif (scenario := name.removeprefix("concepts/")) in DEMO_NAMES:
        text, fragment = Text("Open this lesson's scenario in the laboratory"), f"#scenario={scenario}"
    else:
        return html
    language, label = ("zh", text.in_chinese()) if path.startswith("zh/") else ("en", str(text))
    url = f"{laboratory_url}?lang={language}{fragment}"
    return html.replace("</h1>", f'</h1><p><a class="laboratory-link" href="{url}">{label}</a></p>', 1)


def read_page(path: str) -> Response:
    """Return the response for a URL path below `/docs/` or `/src/`."""
    is_chinese = path.startswith("/docs/zh/")
    if (file := _files().get(path)) is None:
        problem = Text("not found: the course is at /docs/concepts/index.md")
        return text_response(f"{problem.in_chinese() if is_chinese else problem}\n", HTTPStatus.NOT_FOUND)
    if image_type := {".svg": "image/svg+xml", ".png": "image/png"}.get(file.suffix):
        return Response(HTTPStatus.OK, image_type, file.read_bytes(), IMAGE_HEADERS)
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".py":
        title, body = file.name, _render_source(path, text)
    else:
        title, body = re.findall(r"(?m)^# (.*)", text)[0], _render_lesson(path, text)
        body = add_laboratory_link(body, path.removeprefix("/docs/"), "/")
    laboratory, course = (each.in_chinese() if is_chinese else each for each in (Text("Laboratory"), Text("Course")))
    language, index = ("zh", "/docs/zh/concepts/index.md") if is_chinese else ("en", "/docs/concepts/index.md")
    body = re.sub("<(pre|table)>", r'<\1 tabindex="0">', body)  # The keyboard can then scroll them.
    page = _PAGE.format(
        language=language, title=escape(title), laboratory=laboratory, index=index, course=course, body=body
    )
    return Response(HTTPStatus.OK, CONTENT_TYPES["html"], page.encode(), RESPONSE_HEADERS)


def docs_dir() -> Path:
    """Return the documentation, which scripts/hatch_build.py copies into a wheel. A clone has it beside `src/`."""
    packaged = PACKAGE_DIR / "lab" / "docs"
    return packaged if packaged.is_dir() else PACKAGE_DIR.parent.parent / "docs"


def heading_anchor(heading: str) -> str:
    """Return the anchor that the site gives to a heading, which may be Markdown or HTML."""
    return re.sub(r"<.*?>|&\w+;|[^\w -]", "", heading).lower().replace(" ", "-")


@cache
def _files() -> Mapping[str, Path]:
    """Return the files by URL path."""
    docs = docs_dir()
    course = {f"/docs/{file.relative_to(docs).as_posix()}": file for each in COURSE_FILES for file in docs.glob(each)}
    return course | {
        f"/src/quorate/{file.relative_to(PACKAGE_DIR).as_posix()}": file for file in PACKAGE_DIR.rglob("*.py")
    }


def _render_source(path: str, code: str) -> str:
    file = _files()[path]
    siblings = "".join(
        f'<a href="{each.name}" aria-current="{"page" if each == file else "false"}">{each.name}</a>'
        for each in sorted(file.parent.glob("*.py"))
    )
    listing = highlight(code, PythonLexer(), HtmlFormatter(linenos="inline"))
    return f'<h1>{path[1:]}</h1><nav class="files" aria-label="Files of this package">{siblings}</nav>{listing}'


def _render_lesson(path: str, markdown: str) -> str:
    def color(code: str, language: str, _: str) -> str:
        return str(highlight(code, PythonLexer(), HtmlFormatter(nowrap=True))) if language == "python" else ""

    def add_anchor(heading: re.Match[str]) -> str:
        return f'<{heading[1]} id="{heading_anchor(heading[2])}">{heading[2]}</{heading[1]}>'

    def resolve(link: re.Match[str]) -> str:
        """Keep a link that opens. For a file that only the repository has, show its path instead."""
        target = urljoin(path, link[1]).partition("#")[0]
        if target in _files() or not target.startswith("/"):
            return link[0]
        if (package := f"{target.rstrip('/')}/__init__.py") in _files():
            return f'<a href="{package}">{link[2]}</a>'
        return f'{link[2]} <small class="quiet">({target[1:]})</small>'

    html = MarkdownIt("commonmark", {"highlight": color}).enable("table").render(markdown)
    html = html.replace(' style="text-align:', ' class="')  # The Content-Security-Policy forbids inline styles.
    html = re.sub(r"<(h\d)>(.*)</\1>", add_anchor, html)
    return re.sub(r'(?s)<a href="([^"]*)">(.*?)</a>', resolve, html)

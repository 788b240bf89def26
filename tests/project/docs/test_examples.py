"""Tests that run the code samples and commands of every documentation page. See `tests.support.doc_pages`."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.support.databases import require_initdb
from tests.support.doc_pages import WHEEL_PAGES, Page, output_matches, run_isolated
from tests.support.paths import DOCS, ROOT
from tests.support.programs import require_modules, require_namespaces, require_program

CHINESE = DOCS / "zh"
PAGES = [Page(path) for path in (ROOT / "README.md", *sorted(DOCS.rglob("*.md"))) if CHINESE not in path.parents]
TRANSLATIONS = [
    (ROOT / "README.md", ROOT / "README.zh-CN.md"),
    (DOCS / "guides" / "laboratory.md", CHINESE / "guides" / "laboratory.md"),
    *(
        (path, CHINESE / path.relative_to(DOCS))
        for section in ("getting-started", "concepts")
        for path in sorted((DOCS / section).glob("*.md"))
    ),
]


def page_id(page: Page) -> str:
    return str(page.path.relative_to(ROOT))


@pytest.mark.needs("unshare")
@pytest.mark.processes
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, id=page_id(page), marks=pytest.mark.xdist_group(page_id(page)))  # Any worker may run it.
        for page in PAGES
        if page.path not in WHEEL_PAGES and any(block.is_runnable for block in page.blocks)
    ],
)
def test_examples_run_as_documented(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    require_namespaces()
    if page.databases:
        require_modules("psycopg", "pymysql")
        require_initdb()
    for program in page.required_programs:
        path = require_program(program)
        if shutil.which(program) is None:  # It was installed from conda-forge.
            monkeypatch.setenv("PATH", os.pathsep.join([*os.get_exec_path(), str(Path(path).parent)]))
    result = run_isolated(page.path)
    assert result.returncode == 0, result.stdout


@pytest.mark.needs("unshare")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("```python\nprint(1 + 1)  # 3\n```\n", "printed '2'"),
        ("```console\n$ echo 2\n3\n```\n", "`echo 2` printed"),
        ("```console\n$ false\n```\n", "exited with 1"),
    ],
)
def test_wrong_example_fails(text: str, message: str, tmp_path: Path) -> None:
    require_namespaces()
    (tmp_path / "page.md").write_text(text, encoding="utf-8")
    result = run_isolated(tmp_path / "page.md")
    assert result.returncode == 1
    assert message in result.stdout


def test_expected_output_allows_only_marked_differences() -> None:
    assert output_matches("a ... c\n", "a\nb\nc")
    assert not output_matches("a\n", "a\nb")
    assert not output_matches("took 1.5 s", "took 20 s")
    assert output_matches("took 1.5 s", "took 20 s", numbers_vary=True)


def test_every_example_program_is_used() -> None:
    unused = [
        f"{page_id(page)}: {block.file}"
        for page in PAGES
        for block in page.blocks
        if block.is_runnable and block.file is not None and re.fullmatch(r"(?!test_).*\.py", block.file)
        if not any(Path(block.file).stem in other.code for other in page.blocks if other.file != block.file)
    ]
    assert unused == []


@pytest.mark.parametrize(("english", "chinese"), TRANSLATIONS, ids=lambda path: path.name)
def test_translation_has_the_same_examples(english: Path, chinese: Path) -> None:
    def examples(path: Path) -> list[str]:
        """Return the code that a reader sees, without trailing comments, which may be translated."""
        blocks = re.findall(
            r"^ *```(?:python|console|toml).*?\n(.*?)^ *```$", Page(path).text, re.MULTILINE | re.DOTALL
        )
        return [re.sub(r" +# .*", "", block) for block in blocks]

    assert examples(chinese) == examples(english)

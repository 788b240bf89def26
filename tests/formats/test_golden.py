"""Tests that compare every on-disk format with its golden files.

A change to a format fails these tests until it is given a new format version.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.common.runtime.format_version import NEWEST
from tests.formats.catalog import FORMATS, SCHEMA, golden_file, schema
from tests.formats.class_names import CLASS_NAMES, class_names

FORMAT_CHANGED_MESSAGE = 'an on-disk format changed. See "Changing a format" in docs/internals/formats.md'
CASES = [(name, version) for name, format_ in FORMATS.items() for version in range(format_.since, NEWEST + 1)]


def require_golden_file(name: str, version: int) -> Path:
    path = golden_file(name, version)
    assert path is not None, f"{name} has no golden file: run `python -m tests.formats`"
    return path


@pytest.mark.parametrize(("name", "version"), CASES)
def test_golden_file_loads_with_the_same_content(name: str, version: int) -> None:
    content = FORMATS[name].describe(require_golden_file(f"{name}.bin", version).read_bytes(), version)
    assert content == require_golden_file(f"{name}.txt", version).read_text(), FORMAT_CHANGED_MESSAGE


@pytest.mark.parametrize(
    ("name", "version"),
    [(name, v) for name, v in CASES if v == NEWEST or not name.endswith("_commands")],
)
def test_current_code_writes_the_golden_file(name: str, version: int) -> None:
    """Older versions are included, because a node writes them until every member has been upgraded.

    Commands are the exception: a newer version may append fields to them, which older nodes skip.
    """
    assert FORMATS[name].write(version) == require_golden_file(f"{name}.bin", version).read_bytes(), (
        FORMAT_CHANGED_MESSAGE
    )


def test_stored_types_match_the_golden_schema() -> None:
    assert schema() == require_golden_file(SCHEMA, NEWEST).read_text(), FORMAT_CHANGED_MESSAGE


def test_classes_keep_their_stored_names() -> None:
    assert class_names() == require_golden_file(CLASS_NAMES, NEWEST).read_text(), FORMAT_CHANGED_MESSAGE

"""A change to an on-disk format fails here until it has a new format version."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.formats import NEWEST, OLDEST
from tests.formats.catalog import FORMATS, SCHEMA, golden_file, schema

HOW = (
    "an on-disk format changed. Raise formats.NEWEST, use the change only from that version on, and run "
    '`python -m tests.formats`. See "Changing a format" in docs/upgrades.md'
)
VERSIONS = range(OLDEST, NEWEST + 1)


def golden(name: str, version: int) -> Path:
    path = golden_file(name, version)
    assert path is not None, f"{name} has no golden file: run `python -m tests.formats`"
    return path


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", FORMATS)
def test_golden_file_loads_with_the_same_content(name: str, version: int) -> None:
    content = FORMATS[name].describe(golden(f"{name}.bin", version).read_bytes(), version)
    assert content == golden(f"{name}.txt", version).read_text(), HOW


@pytest.mark.parametrize(
    ("name", "version"),
    [(name, v) for name in FORMATS for v in VERSIONS if v == NEWEST or not name.endswith("_commands")],
)
def test_current_code_writes_the_golden_file(name: str, version: int) -> None:
    """Older versions are included, because a node writes them until every member has been upgraded.

    Commands are the exception: a newer version may append fields to them, which older nodes skip.
    """
    assert FORMATS[name].write(version) == golden(f"{name}.bin", version).read_bytes(), HOW


def test_stored_types_match_the_golden_schema() -> None:
    assert schema() == golden(SCHEMA, NEWEST).read_text(), HOW

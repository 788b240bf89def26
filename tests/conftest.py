"""What holds for all tests."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from hypothesis import settings

from quorate.compilation.finder import BuildState, use_compiled

# Half of hypothesis' own number, where a test names none: each run tries others.
settings.register_profile("quorate", max_examples=50)
settings.load_profile("quorate")

if "QUORATE_COMPILED" in os.environ and (found := use_compiled()) is not BuildState.CURRENT:
    # `make test` sets it, so that tests run what nodes run.  Without it they run the source.
    pytest.exit(f"QUORATE_COMPILED is set, but nodes run {found.value}: quorate compile", returncode=1)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-traces", action="store_true", help="regenerate the golden consensus traces")
    parser.addoption("--update-diagrams", action="store_true", help="regenerate the simulator's golden diagrams")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Where real processes are asked for, import only files that have any: all take each worker some seconds."""
    if collection_path.suffix != ".py" or not config.getoption("markexpr").startswith("processes"):
        return None
    return "mark.processes" not in collection_path.read_text(encoding="utf-8") or None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The simulator's files first: they take longest, and with several workers the last one is waited for."""
    items.sort(key=lambda item: "simulation" not in item.path.parts)

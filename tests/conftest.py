"""Configures pytest and Hypothesis for the whole test suite."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from quorate.compilation.finder import BuildState, use_compiled

# Tests that do not set `max_examples` use half of the Hypothesis default. Each run tries different examples.
settings.register_profile("quorate", max_examples=50, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("quorate")

if "QUORATE_COMPILED" in os.environ and (build_state := use_compiled()) is not BuildState.CURRENT:
    # `make test` sets this variable so that tests run the same compiled modules as nodes. Without it, tests run the
    # Python source.
    pytest.exit(f"QUORATE_COMPILED is set, but nodes run {build_state.value}: run `quorate compile`", returncode=1)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-traces", action="store_true", help="regenerate the golden consensus traces")
    parser.addoption("--update-diagrams", action="store_true", help="regenerate the simulator's golden diagrams")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip files without the `processes` marker when that marker is selected.

    Importing every test file would cost each worker several seconds.
    """
    if collection_path.suffix != ".py" or not config.getoption("markexpr").startswith("processes"):
        return None
    return "mark.processes" not in collection_path.read_text(encoding="utf-8") or None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slowest files first, because starting them last would leave the other workers idle."""
    items.sort(key=lambda item: not {"docs", "simulation"} & {*item.path.parts})

"""Configures pytest and Hypothesis for the whole test suite."""

from __future__ import annotations

import gc
import os
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings

from quorate.common.compilation.finder import BuildState, use_compiled

pytest.register_assert_rewrite("tests.support", "tests.formats.frozen")
pytest_plugins = ["tests.support.durations", "tests.support.resume", "tests.support.targets"]

YOUNG_GC_THRESHOLD = 25_000
"""The threshold that nodes use. With Python's default of 700, tests that allocate much spend their time collecting."""
LONGEST_FILES = ("test_console.py", "test_incidents.py", "test_kazoo_suite.py")
"""Each of these occupies a worker for several minutes (see build/durations), so they start first."""

# Each run tries different examples. `make soak` repeats all property tests with the larger profile.
settings.register_profile("quorate", max_examples=30, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("soak", settings.get_profile("quorate"), max_examples=200)
settings.load_profile("quorate")

# The tests and the documentation expect English output, whatever the developer's locale is.
os.environ.pop("LANGUAGE", None)
os.environ.update({name: "C.UTF-8" for name in ("LC_ALL", "LC_MESSAGES", "LANG") if "zh" in os.environ.get(name, "")})

if "QUORATE_COMPILED" in os.environ and (build_state := use_compiled()) is not BuildState.CURRENT:
    # `make integration` sets this variable so that tests run the same compiled modules as nodes. Without it, tests run
    # the Python source.
    pytest.exit(f"QUORATE_COMPILED is set, but nodes run {build_state.value}: run `quorate compile`", returncode=1)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--update-traces", action="store_true", help="regenerate the golden consensus traces")
    parser.addoption("--update-diagrams", action="store_true", help="regenerate the simulator's golden diagrams")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable the garbage collector while the tests are imported, because almost all of those objects stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(YOUNG_GC_THRESHOLD)
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def freeze_older_objects() -> None:
    """Hide the objects of pytest and of earlier test files from the garbage collector.

    Otherwise, each full collection scans a million objects. That wastes time, and stalls servers that run in threads.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(trylast=True)  # after `-m` has deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the files so that no worker is idle at the end, and that busy clusters disturb few other tests."""
    files_with_processes = {item.path for item in items if item.get_closest_marker("processes") is not None}

    def rank(item: pytest.Item) -> int:
        if item.path.name in LONGEST_FILES:
            return -1
        directories = set(item.nodeid.partition("::")[0].split("/"))
        if directories & {"docs", "compat", "e2e", "simulation"}:
            return 0 if "docs" in directories else 1  # the slowest files
        if item.path in files_with_processes:
            return 3
        if directories & {"checking", "consensus", "storage", "textbook"}:
            return 4  # short files that do not depend on real time, to run beside the last clusters
        return 2

    items.sort(key=rank)
    for item in items:
        if item.get_closest_marker("xdist_group") is None:  # By default, a file runs on one worker, with its fixtures.
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))

"""Fixtures for tests of `quorate worker`. The tests of a file share a node."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e.job_app import Journal
from tests.support.e2e.job_workers import Worker
from tests.support.etcd.servers import Quorate


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Quorate(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, timeout=scaled(30)) as client:
        yield client


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Journal]:
    yield (journal := Journal(str(tmp_path / "journal")))
    journal.open_gate()


@pytest.fixture
def start_worker(tmp_path: Path) -> Iterator[Callable[..., Worker]]:
    """Start workers that are killed when the test ends. It takes the arguments of `Worker` after the log's path."""
    numbers = count()

    def start(*arguments: str, **options: Any) -> Worker:
        worker = Worker(tmp_path / f"worker-{next(numbers)}.log", *arguments, **options)
        return stack.enter_context(closing(worker)).start()

    with ExitStack() as stack:
        yield start

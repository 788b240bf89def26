"""Runs `quorate worker` as users do, and reads the keys of a queue's function jobs."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import quorate
from quorate.client.recipes.wait_queue import recipe_prefix
from tests.support.e2e import job_app
from tests.support.e2e.cluster import Process, eventually
from tests.support.paths import ROOT

READY = "ready: running"


class Worker(Process):
    """A process of `quorate worker`. On Linux, it is killed when the thread that started it exits."""

    def __init__(
        self,
        log_path: Path,
        address: str,
        *options: str,
        module: str = job_app.__name__,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(log_path)
        kill_with_parent = [] if shutil.which("setpriv") is None else ["setpriv", "--pdeathsig", "KILL"]
        self._command = [*kill_with_parent, sys.executable, "-m", "quorate", "worker", module, "--url", address]
        self._command += options
        self._variables = variables or {}
        self._log_offset = 0

    def start(self) -> Self:
        self._log_offset = len(self.log_text())
        self.spawn(self._command, cwd=ROOT, env={**os.environ, **self._variables}, start_new_session=True)
        return self

    def wait_ready(self) -> Self:
        self.wait_for_log(READY, self._log_offset)
        return self

    def close(self) -> None:
        super().close()
        assert "never retrieved" not in self.log_text() and "Exception in callback" not in self.log_text()


def jobs_prefix(queue: str) -> str:
    return recipe_prefix("queues", queue).decode() + "functions/"


def stored_jobs(client: quorate.Client, queue: str) -> Counter[str]:
    """Count the keys of a queue's unfinished jobs and dead letters by their state, as of one revision."""
    prefix = jobs_prefix(queue)
    states = (item.key.removeprefix(prefix).partition("/")[0] for item in client.scan(prefix))
    return Counter(state for state in states if state not in ("outcome", "workers", "dedup"))


def wait_until_drained(client: quorate.Client, queue: str) -> None:
    eventually(lambda: not stored_jobs(client, queue), f"the queue {queue} is empty")


def submit_many(address: str, queue: str, function: Callable[..., Any], calls: Iterable[Sequence[Any]]) -> None:
    """Submit jobs concurrently, which is much faster than one after the other."""

    async def submit() -> None:
        async with quorate.AsyncClient(address) as client:
            jobs = client.queue(queue)
            await asyncio.gather(*[jobs.submit(function, *arguments) for arguments in calls])

    asyncio.run(submit())

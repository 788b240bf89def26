"""Runs user code inside the node's process, for application tests. Methods have no time or memory limit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from quorate.objects.debugging import KEEPS_EXCEPTIONS
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import CallBatch, FromWorker, RunTransaction, ToWorker
from quorate.objects.worker.executor import UserCodeExecutor, WorkerEnvironment


class InlineWorker:
    """A `Worker` that runs user code in the node's own event loop instead of a separate process."""

    def __init__(self, code: UserCode, environment: WorkerEnvironment, *, keeps_exceptions: bool = False) -> None:
        """With `keeps_exceptions`, clients in this process receive the original exceptions of failed calls."""
        self._keeps_exceptions = keeps_exceptions
        self._code = code
        self._environment = environment
        self._executor: UserCodeExecutor | None = None

    @property
    def is_failing(self) -> bool:
        return False

    async def start(self, on_message: Callable[[FromWorker], None]) -> None:
        loop = asyncio.get_running_loop()

        def deliver(message: FromWorker) -> None:
            loop.call_soon(on_message, message)

        self._executor = UserCodeExecutor(self._code, self._environment, deliver)
        loop.call_soon(on_message, self._code.catalogue)

    def send(self, message: ToWorker) -> None:
        if self._executor is not None:
            previous = KEEPS_EXCEPTIONS.set(self._keeps_exceptions and isinstance(message, CallBatch | RunTransaction))
            try:
                self._executor.handle(message)
            finally:
                KEEPS_EXCEPTIONS.reset(previous)

    async def stop(self) -> None:
        self._executor = None
        if self._environment.threads is not None:
            self._environment.threads.close()

"""A worker without a process: for tests of applications, whose methods end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from quorate.objects.model.loader import Code
from quorate.objects.protocol.messages import FromWorker, ToWorker
from quorate.objects.worker.executor import Runner, World


class InlineWorker:
    """`quorate.objects.protocol.worker_api.Worker` in the node's own loop."""

    def __init__(self, code: Code, world: World) -> None:
        self._code = code
        self._world = world
        self._runner: Runner | None = None

    async def start(self, heard: Callable[[FromWorker], None]) -> None:
        loop = asyncio.get_running_loop()

        def tell(message: FromWorker) -> None:
            loop.call_soon(heard, message)

        self._runner = Runner(self._code, self._world, tell)
        loop.call_soon(heard, self._code.catalogue)

    def send(self, message: ToWorker) -> None:
        if self._runner is not None:
            self._runner.take(message)

    async def stop(self) -> None:
        self._runner = None

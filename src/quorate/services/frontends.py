"""Base classes for a `quorate.services.api.Frontend` that has no network clients."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Generic, TypeVar

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.api import Group, RejectReason

R = TypeVar("R")


class NoFrontend:
    """The `Frontend` of a replica that has no clients on this node. It ignores every event."""

    def __init__(self, *factory_arguments: object) -> None: ...

    async def start(self) -> None: ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...

    def on_applied(self, results: Sequence[Any], waiters: Sequence[Any] | None) -> None: ...

    def on_rejected(self, waiters: Sequence[Any], reason: RejectReason) -> None: ...

    def on_outcome_unknown(self, waiters: Sequence[Any]) -> None: ...

    def on_restored(self) -> None: ...

    def on_leadership_change(self, leadership: Leadership) -> None: ...

    def on_message(self, sender: NodeId, message: bytes) -> None: ...

    def tick(self, now_ms: int) -> None: ...

    def is_idle(self) -> bool:
        return True

    def stats(self) -> dict[str, int]:
        return {}

    def data_browser(self) -> None: ...


class FutureFrontend(NoFrontend, Generic[R]):
    """The base of a frontend whose callers are in this process. The waiter of each command is a future."""

    def __init__(self, group: Group) -> None:
        self.group = group
        self._in_flight = 0

    def on_message(self, sender: NodeId, message: bytes) -> None:
        raise ValueError("unexpected message: an in-process frontend does not exchange messages")

    def stats(self) -> dict[str, int]:
        return {"in_flight": self._in_flight}

    def _submit(self, command: bytes) -> asyncio.Future[R]:
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._in_flight += 1
        self.group.submit([command], [future])
        return future

    def _resolve(self, waiter: asyncio.Future[R], result: R) -> None:
        self._in_flight -= 1
        if not waiter.done():
            waiter.set_result(result)

    def _fail(self, waiter: asyncio.Future[R], error: Exception) -> None:
        self._in_flight -= 1
        if not waiter.done():
            waiter.set_exception(error)
            # The caller may have stopped waiting. Retrieve the exception so that asyncio does not log it.
            waiter.exception()

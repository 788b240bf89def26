"""What a node's door expects of the worker beside it: a pair of processes, or `InlineWorker` in tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from quorate.objects.protocol.messages import FromWorker, ToWorker


class Worker(Protocol):
    """Runs user code for one node."""

    async def start(self, heard: Callable[[FromWorker], None]) -> None:
        """Start to run.  `heard` is called on the loop's thread, never from inside `send`.

        The first message is a `Catalogue`.  Another one means that the worker was started again: whatever was sent
        before and has no answer is lost, and the node sends it again.  Where work took too long, its answer, with a
        problem, comes before that.
        """
        ...

    def send(self, message: ToWorker) -> None:
        """Messages are worked on in their order, except that a transaction may wait for its `State`."""
        ...

    async def stop(self) -> None:
        """End the process, whatever it does."""
        ...

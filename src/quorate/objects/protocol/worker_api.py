"""The interface through which a node uses its worker, implemented by `WorkerPair` and, for tests, `InlineWorker`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from quorate.objects.protocol.messages import FromWorker, ToWorker


class Worker(Protocol):
    """The interface through which a node starts, stops and sends messages to the worker that runs its user code."""

    async def start(self, on_message: Callable[[FromWorker], None]) -> None:
        """Start the worker.

        The first message from the worker is a `Catalogue`. A later `Catalogue` means that the worker has restarted: all
        unanswered work is lost, and the node must send it again. If a work item caused the restart, for example by
        timing out, its error result arrives before that `Catalogue`.

        Args:
            on_message: Receives the worker's messages. It is called on the event loop's thread, and never from inside
                `send`.
        """
        ...

    @property
    def is_failing(self) -> bool:
        """Whether the last attempt to start the worker and load the code has failed. The worker keeps trying."""
        ...

    def send(self, message: ToWorker) -> None:
        """Send a message to the worker. Different work items may run and finish in any order."""
        ...

    async def stop(self) -> None:
        """Stop the worker, even if it is running user code."""
        ...

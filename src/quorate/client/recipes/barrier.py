"""A gate that holds everybody up while it is closed.

    client.barrier("go").close()    # who prepares the work
    client.barrier("go").open()     # when it is ready
    client.barrier("go").wait()     # all others

Promises:
- `wait` returns once the barrier is open, also if it was opened only for a moment.  One that nobody closed is open.
- It stays closed when the client that closed it ends, until any client opens it.
- `close` and `open` are done once although answers get lost, so neither undoes what another client did later.
"""

from __future__ import annotations

from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.recipes.wait_queue import line_of
from quorate.client.shared.context import Core
from quorate.client.shared.prefix_cache import follow_until
from quorate.errors import NotAcquired
from quorate.wire.etcd.messages import DeleteRangeRequest, PutRequest, RequestOp


class AsyncBarrier:
    """Made by `client.barrier`."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self._name = name
        self._line = line_of("barriers", name)
        self._key = self._line + b"closed"

    async def close(self) -> None:
        """From now on `wait` waits.  No effect on a closed one.  Raises Refused, OutcomeUnknown."""
        put = PutRequest(key=self._key, value=self._core.owner)
        await self._core.commit([RequestOp(request_put=put)])

    async def open(self) -> None:
        """Let everybody through.  No effect on an open one.  Raises Refused, OutcomeUnknown."""
        await self._core.commit([RequestOp(request_delete_range=DeleteRangeRequest(key=self._key))])

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is open, `timeout` seconds at most.  Returns True, as kazoo's does.

        Raises NotAcquired, which is a TimeoutError, after the time limit (0: where it is closed now), and Unavailable
        if the cluster does not answer.
        """
        try:
            await follow_until(self._core.etcd, self._line, lambda keys: not keys, timeout)
            return True
        except TimeoutError:
            raise NotAcquired(f"barrier {self._name!r} was still closed after {timeout:g} s") from None


class Barrier(Face[AsyncBarrier]):
    """Made by `client.barrier`."""

    close = waits(AsyncBarrier.close)
    open = waits(AsyncBarrier.open)
    wait = waits(AsyncBarrier.wait)

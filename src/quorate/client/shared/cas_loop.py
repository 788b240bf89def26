"""One key that many clients change at the same time, each by a function of its value."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, TypeAlias, TypeVar, cast

from quorate.client.shared.batcher import Together
from quorate.client.shared.context import Core
from quorate.client.shared.exactly_once import Commit
from quorate.wire.etcd.messages import Compare, PutRequest, RangeRequest, RequestOp

R = TypeVar("R")
Step: TypeAlias = Callable[[bytes], tuple[bytes, R]]
"""From the value to the new one, and what the caller gets.  An empty value: there is no such key."""
STEPS_TOGETHER: Final = 1000
CONFLICT_DELAY_MS: Final = 4
"""After each conflict more, as long as 64 such delays, so that rivals do not meet again and again."""


class Cell:
    """Each step is done exactly once, although answers get lost, and on the newest value.

    The steps of one client go together in one change, so rivals are clients, not callers.
    """

    def __init__(self, core: Core, key: bytes) -> None:
        self.core = core
        self.key = key
        self.value = b""
        """The newest that was seen here."""
        self._revision = 0
        """Of its last change; 0: there was no such key."""
        self.seen_s = -inf
        """When a server last said what the value is, by the loop's time."""
        self._steps: Together[Step[Any], Any] = Together(core.tasks, self._do, STEPS_TOGETHER)

    async def change(self, step: Step[R]) -> R:
        """`step` is run again where another client was faster.  Raises Refused, OutcomeUnknown."""
        return cast(R, await self._steps.call(step))

    async def _do(self, steps: Sequence[Step[Any]]) -> Sequence[Any]:
        conflicts = 0
        while True:
            value, results = self.value, []
            try:
                for step in steps:
                    value, result = step(value)
                    results.append(result)
            except Exception:
                # Somebody else's value, which no step can take.  It is read again the next time: it may be mended then.
                self.value, self._revision = b"", 0
                raise
            commit = await self.commit(
                [] if value == self.value else [PutRequest(key=self.key, value=value)],
                Compare(key=self.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=self._revision),
                RequestOp(request_range=RangeRequest(key=self.key)),
            )
            self.seen_s = asyncio.get_running_loop().time()
            if commit.done:
                if value != self.value:
                    self.value, self._revision = value, commit.revision
                return results
            found = commit.responses[0].response_range.kvs
            self.value, self._revision = (found[0].value, found[0].mod_revision) if found else (b"", 0)
            delay_ms = self.core.random.randrange(0, CONFLICT_DELAY_MS * min(conflicts, 64) + 1)
            conflicts += 1
            await asyncio.sleep(delay_ms / 1000)

    async def commit(self, puts: Sequence[PutRequest], condition: Compare, otherwise: RequestOp) -> Commit:
        return await self.core.commit([RequestOp(request_put=put) for put in puts], [condition], [otherwise])

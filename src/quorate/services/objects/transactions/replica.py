"""The interface through which transactions and the delivery of tasks use their node's replica of a shard."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol

from quorate.objects.protocol.session_token import SessionToken
from quorate.services.api import Group, RejectReason
from quorate.services.objects.execution.call_queues import CallQueues
from quorate.services.objects.execution.quota import Purpose, Quota
from quorate.services.objects.execution.speculative_state import SpeculativeState
from quorate.services.objects.store.commands import Commit
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore


class Replica(Protocol):
    """The part of `ShardFrontend` that two-phase commit needs. The methods are documented there."""

    @property
    def store(self) -> ObjectsStore: ...

    @property
    def group(self) -> Group: ...

    @property
    def call_queues(self) -> CallQueues: ...

    @property
    def speculative(self) -> SpeculativeState: ...

    @property
    def quota(self) -> Quota: ...

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...

    def session_token(self) -> SessionToken: ...

    async def submit(
        self,
        command: bytes,
        term: int | None = None,
        rows: int = 0,
        commit: Commit | None = None,
        purpose: Purpose | None = None,
    ) -> ApplyResult | RejectReason | None: ...

    async def read_index(self) -> bool: ...

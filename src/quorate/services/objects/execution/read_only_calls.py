"""Serves reads and read-only method calls from this node's replica, at the requested consistency level."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.objects.protocol.messages import BatchResult, Call, ObjectName
from quorate.objects.protocol.session_token import SessionToken
from quorate.runtime.deadlines import DeadlineQueue
from quorate.services.api import Group, ReadInfo, ReadOptions
from quorate.services.objects.execution.json_cache import JsonCache
from quorate.services.objects.execution.result import RequestResult, unavailable
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.store import Store
from quorate.services.objects.store.table import Row
from quorate.services.objects.workers.client import WorkerClient

READ_RETRY_DELAY_S: Final = 0.05
"""The delay before a read is retried when its consistency level could not be confirmed."""


class _PendingRead:
    """A read-only call on a replicated object that is waiting for a consistency check or for the worker."""

    __slots__ = ("call", "deadline_s", "is_done", "on_result", "read_options", "target")

    def __init__(
        self,
        target: ObjectName,
        call: Call,
        read_options: ReadOptions,
        deadline_s: float,
        on_result: Callable[[RequestResult | None], None],
    ) -> None:
        self.target = target
        self.call = call
        self.read_options = read_options
        self.deadline_s = deadline_s
        self.on_result = on_result
        self.is_done = False


class ReadOnlyCalls:
    """Executes read-only calls on replicated objects from this node's replica, at the requested consistency level."""

    def __init__(self, store: Store, group: Group, worker: WorkerClient) -> None:
        self._store: Final = store
        self._group: Final = group
        self._worker: Final = worker
        self.deadlines: Final = DeadlineQueue(self._expire)
        self._json_cache: Final = JsonCache()

    def submit(
        self,
        target: ObjectName,
        call: Call,
        read_options: ReadOptions,
        timeout_s: float,
        on_result: Callable[[RequestResult | None], None],
    ) -> None:
        """Start a read-only call.

        `on_result` receives None if the call has effects and must go to the leader instead.
        """
        read = _PendingRead(target, call, read_options, self._group.now_ms() / 1000 + timeout_s, on_result)
        self.deadlines.add(read, read.deadline_s)
        self._await_consistency(read)

    def _expire(self, reads: list[_PendingRead]) -> None:
        for read in reads:
            self._respond(
                read, unavailable("the requested consistency level could not be confirmed before the deadline")
            )

    def _respond(self, read: _PendingRead, result: RequestResult | None) -> None:
        if not read.is_done:
            read.is_done = True
            self.deadlines.remove(read, read.deadline_s)
            read.on_result(result)

    def _await_consistency(self, read: _PendingRead) -> None:
        self._group.read(read.read_options, partial(self._on_readable, read))

    def _on_readable(self, read: _PendingRead, read_info: ReadInfo | None) -> None:
        if read.is_done:
            return
        if read_info is None:
            # Another leader may be elected before the deadline.
            asyncio.get_running_loop().call_later(READ_RETRY_DELAY_S, self._await_consistency, read)
            return
        target, call = read.target, read.call
        row = self._store.objects.get(object_key(target))
        if row is not None and not call.method and (cached := self._json_cache.get(target, row[0])) is not None:
            self._respond(
                read,
                RequestResult(
                    cached, None, SessionToken(0, ((0, read_info.token),)), read_info.level, read_info.age_ms, row[0]
                ),
            )
            return
        self._send_to_worker(read, row, read_info)

    def _send_to_worker(self, read: _PendingRead, row: Row | None, read_info: ReadInfo) -> None:
        self._worker.call(read.target, row, (read.call,), partial(self._on_batch_result, read, row, read_info))

    def _on_batch_result(
        self, read: _PendingRead, row: Row | None, read_info: ReadInfo, response: BatchResult | None
    ) -> None:
        if response is None:
            if not read.is_done:
                self._send_to_worker(read, row, read_info)
        elif response.problem is not None:
            self._respond(read, RequestResult(problem=response.problem))
        elif response.results[0].has_changed or response.results[0].tasks:
            self._respond(read, None)
        else:
            call_result = response.results[0]
            revision = 0 if row is None or read.call.method else row[0]
            if revision and call_result.problem is None:
                self._json_cache.put(read.target, revision, call_result.value)
            self._respond(
                read,
                RequestResult(
                    call_result.value,
                    call_result.problem,
                    SessionToken(0, ((0, read_info.token),)),
                    read_info.level,
                    read_info.age_ms,
                    revision,
                ),
            )

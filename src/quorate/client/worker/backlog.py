"""Finds the next jobs for a worker in one queue, a page at a time.

**Skipped jobs.** Normally, each page starts at the head of the queue. While the worker skips jobs behind closed gates
(see `slots`), a cursor moves past them, and each gate remembers its first job, to which the worker returns when the
gate opens. The head is still read every 50 ms for urgent jobs. A job that appears between the head and the cursor is
found by the next full pass. Passes start every second, but take at most a tenth of the time. A search for the next job
is never restarted, because it could then fail forever while other queues keep the worker busy.

**Contention.** A claim fails if another worker has taken one of its jobs. Each such conflict doubles the worker's
*contention*, which decays with time. The worker then chooses at random among that many batches of the same priority. If
the page has too few jobs for that, it pauses instead.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from math import inf
from typing import Final

from quorate.client.jobs.function_job import FunctionPolicy
from quorate.client.jobs.upkeep import MAX_TXN_BYTES, JobUpkeep
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import prefix_range_end
from quorate.client.worker.slots import Gate, SharedGate, Slots, TakenJob
from quorate.common.text import get_logger
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, RangeRequest, RangeResponse, RequestOp
from quorate.net.wire.job_records import decode_record

LOG: Final = get_logger("quorate.worker")
MAX_PAGE: Final = 100
MIN_RANGE: Final = 16
HEAD_INTERVAL_S: Final = 0.05
MIN_PASS_INTERVAL_S: Final = 1.0
MAX_CONTENTION: Final = 128
CONTENTION_HALF_LIFE_S: Final = 0.5
PAUSE_PER_CONTENTION_S: Final = 0.002
MAX_REPORTED_FUNCTIONS: Final = 100


@dataclass(slots=True)
class Choice:
    """The result of offering the jobs of a page to the worker's slots, in order."""

    chosen: list[tuple[TakenJob, KeyValue]] = field(default_factory=list)
    first_skipped: dict[Gate, bytes] = field(default_factory=dict)
    stop_key: bytes | None = None
    """The first job that was neither chosen nor skipped."""
    needs_free_slot: bool = False

    @property
    def is_range(self) -> bool:
        """Whether the claim should delete a range, because there are many jobs and none was skipped before the last."""
        return len(self.chosen) >= MIN_RANGE and all(
            key > self.chosen[-1][1].key for key in self.first_skipped.values()
        )


class Backlog:
    """A worker's view of the waiting function jobs of one queue."""

    def __init__(self, context: ClientContext, name: str, slots: Slots) -> None:
        self.policy: Final = FunctionPolicy(name, context.settings.wall_clock, context.random)
        self.upkeep: Final = JobUpkeep(context, self.policy, lambda: False)
        self.has_new_delay: Final = asyncio.Event()
        """Set when this worker has delayed a job, which may be due before the next check."""
        self.exhausted: Final = asyncio.Event()
        """Set while the worker has found nothing that it can take, up to the end of the queue."""
        self.exhausted_revision = 0
        self.paused_until_s = 0.0
        self.searched_pages = 0
        """How many pages in a row have had neither a job to take nor the end of the queue."""
        self._slots = slots
        self._random = context.random
        self._head = self._cursor = self._page_start = self.policy.waiting_key(b"")
        self._first_skipped: dict[Gate, bytes] = {}
        self._skipping_s = 0.0
        """The time that this pass has spent on pages that had only skipped jobs."""
        self._pass_started_s = self._page_read_s = self._head_read_s = self._conflict_s = -inf
        self._batch_size = 4
        self._job_bytes = 1
        self._contention = 1.0
        self._unknown_functions: set[str] = set()

    def needs_read(self) -> bool:
        return not self.exhausted.is_set() or any(map(self._slots.is_open, self._first_skipped))

    def on_new_job(self, now_s: float) -> None:
        """Read the queue again. All idle workers do so at the same moment, so some of them must pause."""
        self.exhausted.clear()
        self._head_read_s = -inf
        self._pause(now_s)

    def restart_pass(self) -> None:
        self.exhausted.clear()
        self._cursor, self._skipping_s = self._head, 0.0
        self._first_skipped.clear()

    def on_conflict(self, page: RangeResponse | None, now_s: float) -> None:
        """Adapt to a failed claim. `page` was read after it."""
        self._contention, self._conflict_s = min(2 * self._contention_at(now_s), MAX_CONTENTION), now_s
        self._batch_size = max(self._batch_size // 2, 1)
        if page is None or len(page.kvs) < self._batch_size * int(self._contention):
            self._pause(now_s)

    def _contention_at(self, now_s: float) -> float:
        return max(self._contention / 2 ** min((now_s - self._conflict_s) / CONTENTION_HALF_LIFE_S, 64), 1.0)

    def _pause(self, now_s: float) -> None:
        share = self._random.randrange(0, 1000) / 1000
        self.paused_until_s = now_s + share * (self._contention_at(now_s) - 1) * PAUSE_PER_CONTENTION_S

    def read_op(self, now_s: float) -> RequestOp:
        """Return the operation that reads the next page."""
        if not self.searched_pages and now_s - self._pass_started_s >= max(MIN_PASS_INTERVAL_S, 10 * self._skipping_s):
            self.restart_pass()
        self._page_read_s = now_s
        if self._cursor == self._head:
            self._pass_started_s = now_s
        if now_s - self._head_read_s >= HEAD_INTERVAL_S:
            self._page_start = self._head
        else:
            is_open = self._slots.is_open
            self._page_start = min([self._cursor, *(key for gate, key in self._first_skipped.items() if is_open(gate))])
        limit = min(self._batch_size * int(self._contention_at(now_s)), MAX_PAGE, MAX_TXN_BYTES // self._job_bytes)
        read = RangeRequest(key=self._page_start, range_end=prefix_range_end(self._head), limit=max(limit, 1))
        return RequestOp(request_range=read)

    def choose(self, page: RangeResponse, revision: int, max_operations: int, now_s: float) -> Choice:
        """Reserve room for as many jobs of the latest page as `max_operations` can claim."""
        items, searched_pages, self.searched_pages = page.kvs[:], self.searched_pages, 0
        if items:
            self._job_bytes = max(len(items[0].value), len(items[-1].value), 1)
        if self._contention_at(now_s) >= 2 and not self._first_skipped and len(items) > self._batch_size:
            offset = self._random.randrange(0, len(items) // self._batch_size) * self._batch_size
            rank_end = len(self._head) + 3
            has_same_rank = items[offset].key[:rank_end] == items[0].key[:rank_end]
            if offset and has_same_rank and (choice := self._reserve(items[offset:], max_operations)).chosen:
                return choice
        choice = self._reserve(items, max_operations)
        chosen, skipped = choice.chosen, choice.first_skipped
        # A claim can fail, so the cursor passes a chosen job only once that job has disappeared.
        position = chosen[0][1].key if chosen else choice.stop_key
        if position is not None:
            self.exhausted.clear()
        elif page.more:
            position = items[-1].key + b"\0"
            self._skipping_s += now_s - self._page_read_s if position > self._cursor else 0
            self.exhausted.clear()
        else:
            position = max(self._cursor, items[-1].key + b"\0" if items else b"")
            self.exhausted_revision = revision
            self.exhausted.set()
        if not chosen and not self.exhausted.is_set():
            self.searched_pages = searched_pages + 1
        if skipped and self._page_start == self._head:
            self._head_read_s = now_s
        self._advance(position, skipped)
        return choice

    def _reserve(self, items: list[KeyValue], max_operations: int) -> Choice:
        choice, size, max_count = Choice(), 0, max_operations - 1
        chosen, policy, reserve = choice.chosen, self.policy, self._slots.reserve
        for item in items:
            value = item.value
            size += len(value)
            if len(chosen) >= max_count or (chosen and size > MAX_TXN_BYTES):
                choice.stop_key = item.key
                return choice
            record = decode_record(value)
            result = reserve(policy, record)
            if isinstance(result, TakenJob):
                chosen.append((result, item))
            elif result is None:
                self._batch_size = max(len(chosen), self._batch_size // 2, 1)
                choice.stop_key, choice.needs_free_slot = item.key, True
                return choice
            else:
                choice.first_skipped.setdefault(result, item.key)
                max_count = max_operations // 2  # Each job may now need its own deletion.
                if result is SharedGate.UNKNOWN_FUNCTION:
                    self._report_unknown(record.function)
        if len(items) >= self._batch_size:
            self._batch_size = min(2 * self._batch_size, MAX_PAGE)
        return choice

    def _advance(self, position: bytes, skipped: dict[Gate, bytes]) -> None:
        """Record that the page had only skipped jobs before `position`."""
        self._cursor = max(self._cursor, position)
        bounds = {
            gate: position if self._page_start <= key < position else key for gate, key in self._first_skipped.items()
        }
        for gate, key in skipped.items():
            bounds[gate] = min(key, bounds.get(gate, key))
        self._first_skipped = {gate: key for gate, key in bounds.items() if key < self._cursor}
        if not self._first_skipped:
            self._cursor, self._skipping_s = self._head, 0.0

    def _report_unknown(self, function: str) -> None:
        if function not in self._unknown_functions and len(self._unknown_functions) < MAX_REPORTED_FUNCTIONS:
            self._unknown_functions.add(function)
            LOG.warning(
                "queue %r has jobs for %.200r, which this worker has not loaded: they wait for another worker",
                self.policy.name,
                function,
            )

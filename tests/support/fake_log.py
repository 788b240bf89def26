"""A fake replicated log for tests of frontends, without consensus, peer connections or disks.

`FakeLog` applies the commands that any node submits to all stores in the same order. It also gives tests controls that
a real group lacks: they can hold the log, lose or reject pending commands, move the leadership, and isolate a node from
peer messages.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import Frontend, RejectReason, Store
from tests.support.fake_groups import FakeGroupBase

LOG = logging.getLogger(__name__)


class Submission(NamedTuple):
    """A batch of commands that a node has submitted and that has not been applied yet."""

    node_id: int
    commands: list[bytes]
    waiters: list[Any]
    term: int | None


class FakeGroup(FakeGroupBase):
    """One node's implementation of `quorate.services.api.Group`, which delegates to the `FakeLog`."""

    def __init__(self, cluster: FakeLog, node_id: int) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.random: RandomSource = random.Random(node_id)
        self.leadership = cluster.leadership_of(node_id)
        self.submissions: list[int] = []
        """The number of commands in each submission."""

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.submissions.append(len(commands))
        self.cluster.submit(self.node_id, list(commands), list(waiters), term)

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.cluster.read_index(callback)

    def on_not_admitted(self, waiters: Sequence[Any], reason: RejectReason) -> None:
        self.cluster._replicas[self.node_id].frontend.on_rejected(waiters, reason)

    def send_message(self, node: int, message: bytes) -> None:
        self.cluster.send_message(self.node_id, node, message)

    def quorum_contact_ms(self) -> int | None:
        if not self.leadership.ready:
            return None
        return self.now_ms() - self.cluster.contact_age_ms

    def now_ms(self) -> int:
        return int(self.cluster.loop.time() * 1000)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.now_ms()

    def describe(self) -> GroupStatus:
        return self.cluster.describe(self.node_id)


class _Replica(NamedTuple):
    group: FakeGroup
    store: Store
    frontend: Frontend


class FakeLog:
    """The base of an in-process cluster of frontends. Create and use it only on the event loop that runs it."""

    def __init__(self, *, leader: int, tick_s: float, yields_between_steps: bool) -> None:
        """If `yields_between_steps`, the event loop runs between the steps of a long command, as in a real group."""
        self.loop = asyncio.get_running_loop()
        self.leader: int | None = leader
        self.term = 1
        self.applied_index = 0
        self.contact_age_ms = 0
        self.held = False
        self.isolated: set[int] = set()
        """Nodes whose incoming and outgoing messages are dropped."""
        self.errors: list[BaseException] = []
        """Exceptions raised by the frontends. Each one is a bug."""
        self.log: list[Submission] = []
        self.pending_read_indexes: list[Callable[[bool], None]] = []
        self._replicas: dict[int, _Replica] = {}
        self._tick_s = tick_s
        self._yields_between_steps = yields_between_steps
        self._apply_scheduled = False
        self._apply_in_progress: Iterator[None] | None = None
        self._hold_when: Callable[[], bool] = lambda: False

    def add_replica(self, group: FakeGroup, store: Store, frontend: Frontend) -> None:
        self._replicas[group.node_id] = _Replica(group, store, frontend)

    def describe(self, node_id: int) -> GroupStatus:
        """Return the result of `Group.describe` on this node."""
        raise NotImplementedError

    async def start(self) -> None:
        self.loop.set_exception_handler(self._record_error)
        for node in self._replicas.values():
            await node.frontend.start()
            await node.frontend.open()
        self.set_leader(self.leader)
        self._ticker = self.loop.call_later(self._tick_s, self._tick)

    async def stop(self) -> None:
        self._ticker.cancel()
        for node in self._replicas.values():
            node.group.admission.reject_queued(RejectReason.STOPPING)
            await node.frontend.stop()

    # --- test controls -----------------------------------------------------------------------

    def set_leader(self, leader: int | None) -> None:
        """Start a new term with this node as the leader, or with no leader if `leader` is None."""
        self.leader = leader
        self.term += 1
        for node_id, node in self._replicas.items():
            node.group.leadership = self.leadership_of(node_id)
        self.on_new_term()
        for node in self._replicas.values():
            node.frontend.on_leadership_change(node.group.leadership)

    def on_new_term(self) -> None:
        """Called before the frontends learn of a new term. By default, pending commands stay in the log."""

    def transfer_leadership(self, leader: int) -> None:
        """Transfer the leadership to this node.

        Pending commands go to the new leader, unless they are bound to a term.
        """
        pending = self._take_pending()
        self.set_leader(leader)
        for submission in pending:
            if submission.term is None:
                self.log.append(submission)
            else:
                self._replicas[submission.node_id].frontend.on_rejected(submission.waiters, RejectReason.NO_LEADER)

    def hold(self) -> None:
        """Stop applying commands and completing read index requests until `release` is called."""
        self.held = True

    @contextmanager
    def pending_delayed(self) -> Iterator[None]:
        """Keep the pending commands out of the log during the block, so that later commands overtake them."""
        delayed = self._take_pending()
        yield
        self.log[:0] = delayed

    async def stall(self, duration_s: float) -> None:
        """Skip all ticks for `duration_s` and then tick at once, as a process does after it was paused."""
        self._ticker.cancel()
        await asyncio.sleep(duration_s)
        self._tick()

    def hold_when(self, condition: Callable[[], bool]) -> None:
        """Stop applying commands once `condition` is true after a call to a store, possibly mid-command."""
        self._hold_when = condition

    def release(self) -> None:
        self.held = False
        self._hold_when = lambda: False
        self.schedule()

    def drop_pending(self) -> None:
        """Discard the commands in the log and report their outcome as unknown."""
        for submission in self._take_pending():
            self._replicas[submission.node_id].frontend.on_outcome_unknown(submission.waiters)

    def lose_pending(self) -> None:
        """Like `drop_pending`, but also reject the commands that wait for admission."""
        self.drop_pending()
        self.reject_pending(RejectReason.NO_LEADER)

    def reject_pending(self, reason: RejectReason) -> None:
        for submission in self._take_pending():
            self._replicas[submission.node_id].frontend.on_rejected(submission.waiters, reason)
        for node in self._replicas.values():
            node.group.admission.reject_queued(reason)

    # --- called by FakeGroup -------------------------------------------------------------------

    def leadership_of(self, node_id: int) -> Leadership:
        is_leader = node_id == self.leader
        return Leadership(Role.LEADER if is_leader else Role.FOLLOWER, self.leader, self.term, is_leader)

    def submit(self, node_id: int, commands: list[bytes], waiters: list[Any], term: int | None = None) -> None:
        self.log.append(Submission(node_id, commands, waiters, term))
        self.schedule()

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.pending_read_indexes.append(callback)
        self.schedule()

    def send_message(self, sender: int, receiver: int, message: bytes) -> None:
        if sender not in self.isolated and receiver not in self.isolated and receiver in self._replicas:
            self.loop.call_soon(self._call_guarded, self._replicas[receiver].frontend.on_message, sender, message)

    def schedule(self) -> None:
        if not self._apply_scheduled:
            self._apply_scheduled = True
            self.loop.call_soon(self._apply)

    def _take_pending(self) -> list[Submission]:
        log, self.log = self.log, []
        for submission in log:
            self._replicas[submission.node_id].group.release(submission.waiters)
        return log

    def _apply(self) -> None:
        self._apply_scheduled = False
        if self.held:
            return
        self._apply_in_progress = self._apply_in_progress or self._apply_steps()
        for _ in self._apply_in_progress:
            self.held = self._hold_when()
            self.schedule()
            return
        self._apply_in_progress = None
        if self.log or self.pending_read_indexes:
            self.schedule()

    def _apply_steps(self) -> Iterator[None]:
        time_ms = next(iter(self._replicas.values())).group.wall_ms()
        read_callbacks, self.pending_read_indexes = self.pending_read_indexes, []
        for submitter, commands, waiters, _ in self._take_pending():
            self.applied_index += 1
            for node_id, node in self._replicas.items():
                start = 0
                while start < len(commands):
                    results = node.store.apply(commands[start:], time_ms)
                    local_waiters = waiters[start : start + len(results)] if node_id == submitter else None
                    start += len(results)
                    if results:
                        self._call_guarded(node.frontend.on_applied, results, local_waiters)
                    if start < len(commands) and self._yields_between_steps:
                        yield
        for callback in read_callbacks:
            self._call_guarded(callback, self.leader is not None)
        for node in self._replicas.values():
            self._call_guarded(node.group.admission.flush)

    def _tick(self) -> None:
        for node in self._replicas.values():
            self._call_guarded(node.frontend.tick, node.group.now_ms())
            self._call_guarded(node.group.admission.flush)
        self._ticker = self.loop.call_later(self._tick_s, self._tick)

    def _call_guarded(self, call: Callable[..., None], *args: Any) -> None:
        try:
            call(*args)
        except Exception as error:
            self._record_error(self.loop, {"exception": error, "message": str(error)})

    def _record_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        LOG.error("%s", context, exc_info=context.get("exception"))
        self.errors.append(context.get("exception") or RuntimeError(context["message"]))

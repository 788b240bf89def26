"""Carries the outcome of each two-phase commit to its participants, even if its coordinator fails.

Normally the coordinator reports the outcome here, and the participants release their locks one round of consensus
later. Two kinds of recovery cover every failure. Both use only replicated state, so any leader can run them:

- A participant is *in doubt* while it has prepared an attempt and does not know the outcome. After `IN_DOUBT_MS`, it
  asks the owner of the primary slot, which logs an abort unless the attempt has committed.
- The primary resends each commit decision until all participants have resolved it, and only then forgets it.

Classic two-phase commit blocks while its coordinator is down. Here the locks wait only for the primary shard to elect a
leader. They do stay for as long as that shard has no quorum, because the attempt may have committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Sequence
from typing import Final

import msgspec

from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.commits import MAX_SIMPLE_ROWS, CallbackWaiter, Outcome, submit_commit
from quorate.services.objects.routing.messages import AskOutcome, CommandOutcome, ResolveAttempts, Vote
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient, ShardGone
from quorate.services.objects.store.commands import Attempt, Decide, Forget, Resolve
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.transactions.replica import Replica

IN_DOUBT_MS: Final = 500
"""How long a participant waits for `Resolve` before it asks the primary."""
SCAN_INTERVAL_MS: Final = 100
FORGET_INTERVAL_MS: Final = 250
"""A few resolved decisions wait up to this long to share one `Forget`. They hold no locks."""
MAX_DECISIONS_PER_SCAN: Final = 256
REQUEST_TIMEOUT_S: Final = 5.0
"""A request to another shard ends after this time. If it is still needed, the leader's next scan starts it again."""

_encode: Final = msgspec.msgpack.encode


class Resolver:
    """Resolves the attempts that one replica coordinates, has decided, or is in doubt about."""

    def __init__(self, replica: Replica, client: ShardClient) -> None:
        self._replica: Final = replica
        self._store: Final = replica.store
        self._client: Final = client
        self._running: Final[dict[bytes, None]] = {}
        """The attempts that this replica is coordinating."""
        self._outbox: dict[ShardId, list[Resolve]] = {}
        self._unresolved: Final[dict[bytes, dict[ShardId, None]]] = {}
        """For each commit decision that is being sent or forgotten, the participants that have yet to confirm it."""
        self._to_forget: list[bytes] = []
        self._next_forget_ms = 0
        self._prepared_since_ms: dict[bytes, int] = {}
        self._recovering: Final[dict[bytes, None]] = {}
        self._next_scan_ms = 0
        self.committed_count = 0
        self.recovered_count = 0

    # --- on the primary --------------------------------------------------------------------------------

    def begin(self, attempt: Attempt) -> None:
        """Keep impatient participants from aborting an attempt while its coordinator is at work here."""
        self._running[attempt.id] = None

    def finish(self, attempt: Attempt, participants: Sequence[ShardId], is_committed: bool | None) -> None:
        """Start telling the participants the outcome. If it is unknown, they ask the primary by themselves."""
        if isinstance(sys.exception(), GeneratorExit):
            return  # The caller is being garbage collected, possibly while another event loop runs.
        del self._running[attempt.id]
        if is_committed is not None:
            self.committed_count += is_committed
            self._send_outcome(attempt.id, participants, is_committed)

    def _send_outcome(self, attempt_id: bytes, participants: Sequence[ShardId], is_committed: bool) -> None:
        if is_committed:
            if attempt_id in self._unresolved:
                return
            self._unresolved[attempt_id] = dict.fromkeys(participants)
        for shard in participants:
            if shard not in self._outbox:
                self._outbox[shard] = []
                self._replica.spawn(self._send_batch(shard))
            self._outbox[shard].append(Resolve(attempt_id, is_committed))

    async def _send_batch(self, shard: ShardId) -> None:
        """Send the outcomes that have accumulated for a participant.

        If it does not respond, they are dropped, so that they cannot pile up while it is down. It will ask about an
        abort by itself, and `_resend_decisions` finds a commit in the store.
        """
        batch = tuple(self._outbox.pop(shard))
        commits = [resolve.attempt_id for resolve in batch if resolve.is_committed]
        try:
            with self._client.timeouts.after(REQUEST_TIMEOUT_S):
                await self._client.request(shard, ResolveAttempts(batch))
        except ShardGone:
            pass  # It has resolved everything, because it released its last slots only when they had no locks.
        except TimeoutError:
            self._stop_tracking(commits)
            return
        for attempt_id in commits:
            if shard in (waiting := self._unresolved.get(attempt_id, {})):
                del waiting[shard]
                if not waiting:
                    self._to_forget.append(attempt_id)

    async def _forget(self, attempt_ids: list[bytes]) -> None:
        await self._replica.submit(_encode(Forget(tuple(attempt_ids))), rows=len(attempt_ids))
        self._stop_tracking(attempt_ids)

    def _stop_tracking(self, attempt_ids: list[bytes]) -> None:
        for attempt_id in attempt_ids:
            self._unresolved.pop(attempt_id, None)

    async def on_ask_outcome(self, request: AskOutcome) -> CommandOutcome | None:
        """Log a `Decide` for a participant that is in doubt, unless the attempt is merely slow."""
        if request.attempt.id in self._running:
            return None
        replica = self._replica
        result = await replica.submit(_encode(Decide(request.attempt)), replica.group.leadership.term)
        return CommandOutcome(result, None, 0, 0) if isinstance(result, int | Aborted) else None

    def _resend_decisions(self) -> None:
        """Send the commit decisions of an earlier leader, of slots that have moved here, or of a failed request."""
        store = self._store
        limit = len(self._unresolved) + MAX_DECISIONS_PER_SCAN
        for decision in store.decisions.committed(limit, excluded=self._unresolved):
            if store.ownership.owns(decision.attempt.primary_slot):
                self._send_outcome(decision.attempt.id, decision.participants, True)

    # --- on a participant ------------------------------------------------------------------------------

    def on_resolve(self, request: ResolveAttempts) -> asyncio.Future[Vote | None]:
        return self._resolve(*request.outcomes)

    def _resolve(self, *outcomes: Resolve) -> asyncio.Future[Vote | None]:
        """Log the outcomes. The future's result is None unless all of them were applied."""
        vote: asyncio.Future[Vote | None] = asyncio.get_running_loop().create_future()
        applied: list[bool] = []

        def on_outcome(result: Outcome) -> None:
            applied.append(isinstance(result, int))
            if len(applied) == len(outcomes) and not vote.done():
                vote.set_result(Vote() if all(applied) else None)

        for resolve in outcomes:
            prepare = self._store.prepared.get(resolve.attempt_id)
            rows = 0 if prepare is None else len(prepare.commit.writes) + len(prepare.commit.tasks)
            submit_commit(self._replica.group, _encode(resolve), CallbackWaiter(on_outcome), rows)
        return vote

    def _find_attempts_in_doubt(self, now_ms: int) -> None:
        previous, self._prepared_since_ms = self._prepared_since_ms, {}
        for attempt in self._store.prepared:
            since_ms = self._prepared_since_ms[attempt.id] = previous.get(attempt.id, now_ms)
            is_overdue = now_ms - since_ms >= IN_DOUBT_MS and self._replica.call_queues.is_leader()
            if is_overdue and attempt.id not in self._recovering:
                self._recovering[attempt.id] = None
                self._replica.spawn(self._recover(attempt))

    async def _recover(self, attempt: Attempt) -> None:
        """Ask for an attempt's outcome, and resolve it.

        If the primary has forgotten a commit, it reports an abort. That is harmless: it forgets only after this shard
        has logged the commit's `Resolve`, so the second `Resolve` finds nothing to do.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                is_committed = await self._ask_primary(attempt)
                if attempt.id in self._store.prepared and await self._resolve(Resolve(attempt.id, is_committed)):
                    self.recovered_count += 1
        del self._recovering[attempt.id]

    async def _ask_primary(self, attempt: Attempt) -> bool:
        """Return whether the attempt has committed. Its decision moves with the primary slot, so follow that."""
        while True:
            shard = self._client.owner(attempt.primary_slot)
            try:
                result = (await self._client.request(shard, AskOutcome(attempt))).result
            except ShardGone:
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            if isinstance(result, int) or result.reason is AbortReason.ATTEMPT_ABORTED:
                return isinstance(result, int)
            await self._client.on_wrong_shard(attempt.primary_slot, shard)

    # --- events ----------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        if self._to_forget and (now_ms >= self._next_forget_ms or len(self._to_forget) >= MAX_SIMPLE_ROWS):
            self._next_forget_ms = now_ms + FORGET_INTERVAL_MS
            self._replica.spawn(self._forget(self._to_forget))
            self._to_forget = []
        if now_ms >= self._next_scan_ms:
            self._next_scan_ms = now_ms + SCAN_INTERVAL_MS
            self._find_attempts_in_doubt(now_ms)
            if self._replica.call_queues.is_leader():
                self._resend_decisions()

    def is_idle(self) -> bool:
        return not (self._store.prepared or self._unresolved or self._store.decisions.committed(1))

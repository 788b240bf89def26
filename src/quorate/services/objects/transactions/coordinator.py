"""Commits one attempt of a transaction across shards, with two-phase commit. It runs on the primary slot's leader.

    coordinator (primary)                          each participant
    ReadObjects                              ->    while the user's function runs
    PreparePart                              ->    logs `Prepare`: validates its part and locks it
                                             <-    Vote
    logs `Commit`: validates and writes its
    own part, and records the decision
    responds to the client
    ResolveAttempts (see `resolution`)       ->    logs `Resolve`: writes its part and unlocks it

The primary needs no `Prepare`, so the client waits for two rounds of consensus. When the `Commit` is applied, all other
reads and writes of the attempt are locked, which makes that moment its place in the serial order. The coordinator keeps
no state of its own that matters: the decision is in the primary's log, and survives as long as that shard has a quorum.

An attempt that changes nothing takes no locks. Instead, each shard confirms that the objects are unchanged since they
were read (`confirm_reads`).

An attempt that needs a shard without a leader fails at once, and the transaction waits before its next attempt. If it
waited within the attempt, its locks would make the objects of healthy shards unavailable too.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import RejectReason
from quorate.services.common.shard_map import ShardId
from quorate.services.common.table import Row
from quorate.services.objects.execution.quota import Purpose
from quorate.services.objects.execution.speculative_state import ReadVersion
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import (
    PreparePart,
    ReadObjects,
    ReleaseObjects,
    RequestBody,
    ValidateReads,
    Vote,
)
from quorate.services.objects.routing.shard_client import (
    LOST_AFTER_S,
    RETRY_DELAY_S,
    RequestLost,
    ShardClient,
    ShardGone,
)
from quorate.services.objects.store.commands import Attempt, Commit, Prepare, Task, object_slot
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.task_index import place_tasks, task_slot
from quorate.services.objects.transactions.replica import Replica
from quorate.services.objects.transactions.resolution import Resolver

PREPARE_TIMEOUT_S: Final = LOST_AFTER_S + 1
"""An attempt is aborted unless all participants vote in this time, so that a failed shard does not block the others.

A lost request ends earlier, so that `ShardClient` also searches for a new leader."""
ATTEMPT_LIFETIME_MS: Final = 10_000
"""The time from the start of two-phase commit until the attempt's deadline."""
RELEASE_TIMEOUT_S: Final = 2.0
LEADER_POLL_S: Final = 0.002


class AttemptFailed(Exception):
    """Raised if an attempt has had no effect and never will, so that the transaction can run again."""

    def __init__(self, conflict_key: bytes = b"", *, full_shard: ShardId | None = None) -> None:
        super().__init__(conflict_key)
        self.conflict_key: Final = conflict_key
        """The key of an object that another request has changed or locked, or empty for any other cause."""
        self.full_shard: Final = full_shard
        """The participant whose quota is exhausted, if that is the cause."""


class _DiskFull(Exception):
    """Raised if a participant has logged nothing, because its disks are full."""

    def __init__(self, shard: ShardId) -> None:
        super().__init__(shard)
        self.shard: Final = shard


def conflicting_object(refusal: Aborted) -> bytes:
    """Return the key of the object for which a refused command competed with another request, or an empty key."""
    is_conflict = refusal.reason in (AbortReason.CONFLICT, AbortReason.LOCKED) and refusal.slot is None
    return refusal.key if is_conflict and not refusal.key.startswith(b"\xff") else b""


class _Part:
    """Collects the items of a commit that belong to one shard."""

    def __init__(self) -> None:
        self.reads: list[tuple[bytes, ReadVersion]] = []
        self.writes: list[tuple[bytes, bytes | None]] = []
        self.tasks: list[Task] = []
        self.deleted: list[bytes] = []

    def put_into(self, commit: Commit) -> Commit:
        reads, writes, tasks, deleted = tuple(self.reads), tuple(self.writes), tuple(self.tasks), tuple(self.deleted)
        return msgspec.structs.replace(commit, reads=reads, writes=writes, tasks=tasks, deleted=deleted)


class Coordinator:
    """Sends the requests of one transaction to the other shards. Any method may raise `AttemptFailed`."""

    __slots__ = ("_client", "_locator", "_replica", "_resolver", "awaited_shards", "token")

    def __init__(self, replica: Replica, client: ShardClient, locator: ShardLocator, resolver: Resolver) -> None:
        self._replica = replica
        self._client = client
        self._locator = locator
        self._resolver = resolver
        self.awaited_shards: dict[ShardId, None] = {}
        """The shards that have not responded to their latest request. They are named if the transaction times out."""
        self.token: SessionToken = NO_TOKEN
        """Covers the votes so far. A replica that has reached it shows the outcome, or a lock that a read waits for."""

    async def wait_for_leaders(self) -> None:
        """Wait until the shards that did not respond to the previous attempt have leaders."""
        locator = self._locator
        for shard in [*self.awaited_shards]:
            while shard in locator.map.groups and locator.is_leaderless(shard):  # noqa: ASYNC110
                await asyncio.sleep(RETRY_DELAY_S)
            del self.awaited_shards[shard]

    # --- reads -----------------------------------------------------------------------------------------

    def group_by_shard(self, targets: Iterable[ObjectName]) -> dict[ShardId, list[ObjectName]]:
        """Return the objects by their presumed shard, in ascending order of shard."""
        store, by_shard = self._replica.store, defaultdict(list)
        for target in targets:
            slot = key_slot(target.key)
            by_shard[store.shard if store.ownership.owns(slot) else self._client.owner(slot)].append(target)
        return dict(sorted(by_shard.items()))

    async def read(self, targets: Sequence[ObjectName], *, yields_to_locks: bool) -> dict[bytes, Row | None]:
        """Return the rows of objects, by key. Each shard returns at least the first, but omits others if they are big.

        With `yields_to_locks`, the attempt fails if another transaction holds an advisory lock on one of the objects.
        """
        requests = [
            self.read_from(shard, ReadObjects(tuple(part), yields_to_locks))
            for shard, part in self.group_by_shard(targets).items()
        ]
        return {key: row for rows in await _gather(requests) for key, row in rows.items()}

    async def read_from(self, shard: ShardId, request: ReadObjects) -> dict[bytes, Row | None]:
        response = await self._request(shard, request)
        await self._raise_if_refused(shard, response.refusal)
        rows: dict[bytes, Row | None] = response.rows
        return rows

    async def release(self, shard: ShardId, lock_id: int) -> None:
        """Release an advisory lock on another shard. If that fails, the lock expires."""
        try:
            async with asyncio.timeout(RELEASE_TIMEOUT_S):
                await self._client.request(shard, ReleaseObjects(lock_id))
        except TimeoutError, ShardGone:
            pass

    async def confirm_reads[T](
        self,
        local: Mapping[bytes, ReadVersion],
        remote: Mapping[bytes, int],
        confirm_local: Callable[[], Awaitable[T]],
    ) -> T | None:
        """Confirm that there was a moment, after the attempt began, at which all of its reads were current.

        An object that still has the revision that was read has been unchanged ever since. So if all shards confirm
        that after the last read, the last read is such a moment. Two kinds of read prove less: a missing object may
        have existed in between, and a speculative read may have been committed only later. They are current only at
        the moment of their confirmation, so their shard must confirm first.

        Returns:
            The result of `confirm_local`, which confirms the reads of this shard. It is None if several shards would
            have to be first. Then only locks can prove the reads, so the caller must commit the attempt.
        """
        by_shard: defaultdict[ShardId, list[tuple[bytes, int]]] = defaultdict(list)
        for key, revision in remote.items():
            by_shard[self._client.owner(object_slot(key))].append((key, revision))
        first = [shard for shard, reads in by_shard.items() if any(revision == 0 for _, revision in reads)]
        is_local_first = any(version == 0 or isinstance(version, bytes) for version in local.values())
        if len(first) + is_local_first > 1:
            return None
        if first:
            await self._validate(first[0], by_shard.pop(first[0]))
        if is_local_first:
            result = await confirm_local()
            await _gather([self._validate(shard, reads) for shard, reads in by_shard.items()])
            return result
        results: list[Any] = await _gather(
            [confirm_local(), *map(self._validate, by_shard, by_shard.values(), strict=True)]
        )
        local_result: T = results[0]
        return local_result

    async def _validate(self, shard: ShardId, reads: list[tuple[bytes, int]]) -> None:
        await self._count_vote(shard, await self._request(shard, ValidateReads(tuple(reads))))

    # --- two-phase commit ------------------------------------------------------------------------------

    def split(self, commit: Commit) -> tuple[Commit, dict[ShardId, Commit]]:
        """Divide a commit into the primary's part, and the part of each shard that seems to own one of its slots."""
        ownership = self._replica.store.ownership
        # Every object that is written or deleted has been read.
        owners: dict[bytes, ShardId] = {}
        for key, _ in commit.reads:
            if not ownership.owns(slot := object_slot(key)):
                owners[key] = self._client.owner(slot)
        if not owners and not commit.tasks:
            return commit, {}
        parts: defaultdict[ShardId | None, _Part] = defaultdict(_Part)
        for read in commit.reads:
            parts[owners.get(read[0])].reads.append(read)
        for write in commit.writes:
            parts[owners.get(write[0])].writes.append(write)
        for key in commit.deleted:
            parts[owners.get(key)].deleted.append(key)
        for task in place_tasks(commit.tasks, commit.slot):
            slot = task_slot(task)
            parts[None if ownership.owns(slot) else self._client.owner(slot)].tasks.append(task)
        return parts[None].put_into(commit), {
            shard: part.put_into(Commit(())) for shard, part in parts.items() if shard is not None
        }

    async def commit(
        self,
        primary_slot: int,
        parts: Mapping[ShardId, Commit],
        lock_id: int,
        decide: Callable[[Attempt], Awaitable[ApplyResult | RejectReason | None]],
        purpose: Purpose | None = None,
    ) -> ApplyResult | RejectReason | None:
        """Prepare the participants' parts, let the primary decide, and start resolving them.

        Args:
            primary_slot: The slot in which the decision is recorded.
            parts: The part of each participant.
            lock_id: The advisory lock that the participants release once they have voted, or 0.
            decide: Submits the primary's `Commit` for an attempt once, and returns its outcome.
            purpose: The purpose of the whole commit, by which each participant applies its quota.

        Returns:
            The outcome of that `Commit`, which is None if it is unknown, or `DISK_FULL` if a participant is full.
        """
        for shard in parts:
            await self._find_leader(shard)  # No participant should lock its part for an attempt that cannot commit.
        store, group = self._replica.store, self._replica.group
        attempt_id = group.random.randrange(0, 1 << 60).to_bytes(8) + group.random.randrange(0, 1 << 60).to_bytes(8)
        attempt = Attempt(attempt_id, primary_slot, max(store.clock_ms, group.wall_ms()) + ATTEMPT_LIFETIME_MS)
        is_committed: bool | None = False
        participants = tuple(parts)
        self._resolver.begin(attempt)
        try:
            await self._prepare_all(attempt, parts, lock_id, purpose)
            is_committed = None  # If this task is cancelled now, only the primary's log knows the outcome.
            result = await decide(attempt)
            if result is not None:
                is_committed = isinstance(result, int)
            return result
        except _DiskFull as error:
            # A `Resolve` for each refused transaction would use up the space that the shard keeps for deletions.
            participants = tuple([shard for shard in parts if shard != error.shard])
            return RejectReason.DISK_FULL
        finally:
            self._resolver.finish(attempt, participants, is_committed)

    async def _prepare_all(
        self, attempt: Attempt, parts: Mapping[ShardId, Commit], lock_id: int, purpose: Purpose | None
    ) -> None:
        async def prepare(shard: ShardId, part: Commit) -> None:
            # A duplicate that arrived after `Resolve` would lock the part again, and might be applied twice.
            vote = await self._request(shard, PreparePart(Prepare(attempt, part), lock_id, purpose), resend=False)
            if vote.is_disk_full:
                raise _DiskFull(shard)
            await self._count_vote(shard, vote)

        try:
            with self._client.timeouts.after(PREPARE_TIMEOUT_S):
                await _gather([prepare(shard, part) for shard, part in parts.items()])
        except TimeoutError:
            raise AttemptFailed from None

    # --- requests --------------------------------------------------------------------------------------

    async def _find_leader(self, shard: ShardId) -> None:
        """Wait briefly for a search for the shard's leader, and fail the attempt if it finds none."""
        self.awaited_shards[shard] = None
        while self._locator.known_leader(shard) is None:
            if self._locator.is_leaderless(shard):
                raise AttemptFailed
            await asyncio.sleep(LEADER_POLL_S)

    async def _request(self, shard: ShardId, request: RequestBody, resend: bool = True) -> Any:
        await self._find_leader(shard)
        try:
            response = await self._client.request(shard, request, resend, waits_for_leader=False)
        except RequestLost, ShardGone:
            raise AttemptFailed from None
        self.awaited_shards.pop(shard, None)
        return response

    async def _count_vote(self, shard: ShardId, vote: Vote) -> None:
        if vote.is_over_quota:
            raise AttemptFailed(full_shard=shard)
        await self._raise_if_refused(shard, vote.refusal)
        self.token = self.token.merge(vote.token)

    async def _raise_if_refused(self, shard: ShardId, refusal: Aborted | None) -> None:
        if refusal is None:
            return
        if refusal.slot is not None:
            self.awaited_shards[shard] = None  # The slot is moving.
            if refusal.reason is AbortReason.WRONG_SHARD:
                await self._client.on_wrong_shard(refusal.slot, shard)
        raise AttemptFailed(conflicting_object(refusal))


async def _gather[T](requests: Sequence[Awaitable[T]]) -> list[T]:
    """Await requests concurrently. The first failure cancels the others."""
    if len(requests) == 1:
        return [await requests[0]]  # This common case needs no task.
    tasks = [asyncio.ensure_future(request) for request in requests]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()

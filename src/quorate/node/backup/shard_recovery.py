"""Checks during disaster recovery that the shards match the slot map, and gives them a common revision.

A backup is a consistent cut. A survivor's logs are not: as a follower, the node may have received more of one shard's
log than of another's. Such a difference can leave a slot with no owner or with two, which is detected and refused. It
can also leave a transaction applied on one shard only. That cannot be detected, because the primary forgets its
decision once all participants have resolved, so the operator has to accept the risk explicitly.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from msgspec.structs import replace

from quorate.node.revision_bump import RevisionBump, advance
from quorate.node.sharding.topology import shards_by_group
from quorate.services.api import RestorableStore
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap, SlotMove
from quorate.services.membership.store import ClusterStore


class _Ownership(Protocol):
    """The slots that a shard's own log says it owns."""

    version: int

    def ranges(self) -> Sequence[tuple[int, int, int]]: ...


@runtime_checkable
class _ShardStore(Protocol):
    """The parts of a sharded service's store that recovery compares between shards."""

    revision: int

    @property
    def ownership(self) -> _Ownership: ...

    def memory_bytes(self) -> int: ...

    def take_over(self, shard_map: ShardMap) -> None: ...

    def skip_move(self, move: SlotMove) -> None: ...


class ShardSummary(NamedTuple):
    """The facts about a shard that a restore needs while the shard is not in memory."""

    revision: int
    memory_bytes: int


def summarize_shard(store: object) -> ShardSummary | None:
    """Return None if the store is not that of a sharded service."""
    return ShardSummary(store.revision, store.memory_bytes()) if isinstance(store, _ShardStore) else None


def shards_of(members: ClusterStore) -> dict[int, ShardId]:
    """Return the shard ID of each group that has not been dropped. The result is empty before the first reshard."""
    return {group: shard for group, shard in shards_by_group(members).items() if group in members.directory.groups}


def describe_missing_shards(members: ClusterStore, groups: Collection[int]) -> str | None:
    """Name the shards that are not among `groups`, and the nodes that hold them. Return None if there are none."""
    replica_sets = members.directory.replica_sets()
    missing = [
        f"shard {shard} (on nodes {', '.join(map(str, replica_sets[group].nodes))})"
        for group, shard in shards_of(members).items()
        if group not in groups
    ]
    return ", ".join(missing) or None


def find_slot_problem(members: ClusterStore, stores: Mapping[int, RestorableStore]) -> str | None:
    """Return why logs that end at different moments may lose or duplicate slots, or None if they cannot."""
    shard_map, shards = members.shard_map or ShardMap({}), shards_of(members)
    if shard_map.target:
        return "a reshard was in progress, so a slot move may be half applied on this node"
    for group, store in stores.items():
        if isinstance(store, _ShardStore):
            shard = shards.get(group, FIRST_SHARD)
            expected = [(slots.start, slots.end) for slots in shard_map.ranges if slots.shard == shard]
            owned = [(start, end) for start, end, _ in store.ownership.ranges()]
            if owned != expected or store.ownership.version > shard_map.version:
                return f"the slots of shard {shard} differ from the slot map: this node missed part of a reshard"
    return None


def replace_omitted_shards(members: ClusterStore, load: Callable[[int], object], omitted: Collection[int]) -> None:
    """Give the empty stores of the groups that a partial backup omits their slots, so that each slot has one owner.

    The map may not have recorded the latest move yet. A source that is in the backup still has that move's rows, and
    sends them again. An empty source releases the slots at once: the target may hold some of their rows, which a
    cancellation would leave there, to reappear in a later reshard.
    """
    shard_map = members.shard_map or ShardMap({})

    def store_of(shard: ShardId) -> _ShardStore:
        store = load(shard_map.groups[shard])
        assert isinstance(store, _ShardStore)
        return store

    for shard, group in shard_map.groups.items():
        if group in omitted:
            store_of(shard).take_over(shard_map)
    move = shard_map.next_move()
    if move is not None and shard_map.groups[move.source] in omitted:
        adopter = store_of(move.target).ownership
        if adopter.version == move.version:
            adopted_end = next(end for start, end, _ in adopter.ranges() if start <= move.start < end)
            move = replace(move, end=min(adopted_end, move.end))
        store_of(move.source).skip_move(move)


def restored_revision(members: ClusterStore, shards: Iterable[ShardSummary | None], revision_bump: RevisionBump) -> int:
    """Return the revision to which a restore advances every shard, or 0 if it advances none.

    All shards advance past the highest revision of any, because a lost slot move may have taken an object there. The
    revisions of a shard that a partial backup omits are unknown, but they may have jumped to `revision_floor`.

    After an earlier jump, the shards advance even without a bump. They would otherwise return to era 0, which revives
    the sessions that the jump has ended.
    """
    floor, revisions = members.sharding.revision_floor, [shard.revision for shard in shards if shard is not None]
    return advance(max(floor, *revisions), revision_bump or 1) if revisions and (revision_bump or floor) else 0

"""Turns local changes into deltas, logs every change of the table, and pushes deltas to the other replicas.

A node has one replica ID and one counter for all its slots. Each delta takes one dot for each new entry, and a final
dot that no entry has. Removals and increments add no entries, so only that dot tells a session whether a replica has
seen them. With the delta, the node states that its earlier dots since its last write to the same slot range concern
other ranges. So a replica that receives every delta of its range has a context without gaps.

That statement is only true while the node remembers its own writes. Before it hands slots off, it therefore *seals* its
ID for them. If the slots return, it writes under a new ID.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.crdt.context import context_of, interval
from quorate.crdt.entries import Entries, Tally
from quorate.objects.protocol.eventual import FIRST_PROVISIONAL_DOT, Changes, decode_entries, encode_entries
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.messages import Push
from quorate.services.objects.eventual.monitor import ReplicationMonitor
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import ReplicatedRange
from quorate.services.objects.eventual.records import (
    ObjectDelta,
    Patch,
    Record,
    SetIdentity,
    Update,
    decode_record,
    encode_record,
)
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.store.commands import object_slot
from quorate.services.sharded import RouterHost

MAX_PUSH_BYTES: Final = 256 << 10
SMALL_STATE_BYTES: Final = 256
"""A state of up to this size is sent and logged whole, because describing a difference would save little."""


class Writer:
    """Makes all changes to one node's table of eventually consistent objects, and keeps the log in step with it."""

    def __init__(self, host: RouterHost, table: ObjectTable, peers: PeerChannel, monitor: ReplicationMonitor) -> None:
        self._host: Final = host
        self._table: Final = table
        self._peers: Final = peers
        self._monitor: Final = monitor
        self._next_replica_id = ""
        self._outbox: dict[NodeId, list[bytes]] = {}
        """The durable deltas that have not been pushed yet."""
        self.confirmed_resets: Final[Entries] = {}
        """The reset tallies of fenced writers that the next `cleanup` may remove. `repair.sweeper` maintains it."""

    def start(self) -> None:
        """Give up the replica ID if the log may have lost dots that other nodes know. It must not be sealed then."""
        if self._host.local_log.had_torn_tail and self._table.replica_id:
            self.log(SetIdentity(""))

    def log(self, record: Record) -> bytes:
        """Apply a record to the table and append it to the log. Return its encoding."""
        self._table.apply(record)
        data = encode_record(record)
        self._host.local_log.append(data)
        return data

    def try_log(self, record: Record) -> bool:
        """Log a record that adds no data, if it fits. Removals on a full disk may need it to reach a quorum."""
        has_space = self._host.local_log.has_space_for(len(encode_record(record)))
        if has_space:
            self.log(record)
        return has_space

    # --- changes from other nodes ------------------------------------------------------------

    def merge(self, objects: list[ObjectDelta]) -> bool:
        """Merge full states from a peer. Return False if there is something new and the log has no room for it."""
        new = [delta for delta in objects if not self._table.includes(delta)]
        if new and self._host.local_log.is_full():
            is_growing = any(self._table.growth_bytes(delta) > 0 for delta in new)
            if is_growing or not self._host.local_log.has_space_for(len(encode_record(Update(tuple(new))))):
                return False
        small: list[ObjectDelta] = []
        for delta in new:
            if len(self._table.get(delta.key)) > SMALL_STATE_BYTES:
                self.log(self._patch(delta))
            else:
                small.append(delta)
        if small:
            self.log(Update(tuple(small)))
        return True

    def _patch(self, delta: ObjectDelta) -> Patch:
        """Return the record that has the same effect as merging a full state, but holds only the difference."""
        old, new = decode_entries(self._table.get(delta.key)), decode_entries(self._table.joined_state(delta))
        changed = {dot: entry for dot, entry in new.items() if old.get(dot) != entry}
        return Patch(delta.key, encode_entries(changed), [dot for dot in old if dot not in new], delta.context)

    def receive(self, push: Push) -> None:
        """Merge and log a peer's deltas, unless the log has no room for them. Anti-entropy then repairs the loss."""
        for data in push.records:
            update = decode_record(data)
            if not isinstance(update, Update):
                raise ValueError(f"a peer pushed a {type(update).__name__} instead of an Update")
            if self.has_room_for(update):
                self._table.apply(update)
                self._host.local_log.append(data)

    def has_room_for(self, update: Update) -> bool:
        """Return whether the log can take a delta. A full disk still takes removals, which are the way to free it."""
        log = self._host.local_log
        if not log.is_full():
            return True
        return log.has_space_for(len(encode_record(update))) and all(map(self._table.is_removal, update.objects))

    # --- local changes -----------------------------------------------------------------------

    def replica_id_for(self, slots: ReplicatedRange) -> str:
        """Return the ID under which the next write to this range will be made."""
        table = self._table
        if table.replica_id and not any(start < slots.end and slots.start < end for start, end in table.sealed):
            return table.replica_id
        if not self._next_replica_id:
            self._next_replica_id = f"n{self._host.node_id}r{self._host.random.randrange(0, 1 << 48):x}"
        return self._next_replica_id

    def prepare(self, key: bytes, slots: ReplicatedRange, changes: Changes) -> Update:
        """Assign dots to an object's changes. The caller must `commit` or discard the result before it yields."""
        replica_id = self.replica_id_for(slots)
        last_dot = self._table.last_dot if replica_id == self._table.replica_id else 0
        entries: Entries = {}
        for dot, entry in changes.entries.items():
            if dot[1] >= FIRST_PROVISIONAL_DOT:
                last_dot += 1
                entries[replica_id, last_dot] = entry
            else:
                entries[dot] = entry
        contexts = [
            SlotContext(part.start, part.end, interval(replica_id, part.context.prefix_of(replica_id), last_dot + 1))
            for part in self._table.contexts.ranges(slots.start, slots.end)
        ]
        delta = ObjectDelta(key, encode_entries(entries), context_of([*entries, *changes.removed]))
        return Update((delta,), tuple(contexts))

    def commit(self, slots: ReplicatedRange, update: Update) -> None:
        """Merge and log a local delta, and push it to the other replicas once it is durable."""
        replica_id = self.replica_id_for(slots)
        if replica_id != self._table.replica_id:
            self.seal(0, SLOT_COUNT)
            self.log(SetIdentity(replica_id))
            self._next_replica_id = ""
        data = self.log(update)
        self._monitor.on_write(slots, self._table.last_dot)
        self._host.local_log.when_durable(partial(self._on_durable, slots.peers, data))

    def _on_durable(self, nodes: tuple[NodeId, ...], data: bytes) -> None:
        if not self._outbox and nodes:
            asyncio.get_running_loop().call_soon(self._flush)
        for node in nodes:
            self._outbox.setdefault(node, []).append(data)

    def _flush(self) -> None:
        """Push the deltas that one sync has made durable in as few messages as possible."""
        outbox, self._outbox = self._outbox, {}
        for node, records in outbox.items():
            first = size_bytes = 0
            for index, data in enumerate(records, 1):
                size_bytes += len(data)
                if size_bytes >= MAX_PUSH_BYTES or index == len(records):
                    self._peers.send_durable(node, Push(records[first:index]))
                    first, size_bytes = index, 0

    def seal(self, start: int, end: int) -> None:
        """Record that the current replica ID makes no more writes to those of the slots in which it has written."""
        table = self._table
        parts = [
            (part.start, part.end)
            for first, stop in _subtract(start, end, table.sealed)
            for part in table.contexts.ranges(first, stop)
            if part.context.highest_of(table.replica_id)
        ]
        if parts:
            self.log(SetIdentity(table.replica_id, table.last_dot, tuple(sorted([*table.sealed, *parts]))))
            all_dots = interval(table.replica_id, 0, SEALED)
            self.log(Update((), tuple([SlotContext(first, stop, all_dots) for first, stop in parts])))

    def deletion(self, key: bytes) -> Changes:
        """Return the changes that delete everything that this replica knows of an object."""
        changes = Changes({}, [])
        for dot, entry in decode_entries(self._table.get(key)).items():
            if not isinstance(entry, Tally) or self._is_final(key, dot[0]):
                changes.removed.append(dot)
            elif not entry.is_reset():
                changes.entries[dot] = entry.reset()
        return changes

    def cleanup(self, key: bytes) -> Changes:
        """Return the changes that remove the reset tallies which no concurrent increment can revive."""
        entries = decode_entries(self._table.get(key))
        reset = [dot for dot, entry in entries.items() if isinstance(entry, Tally) and entry.is_reset()]
        confirmed = self.confirmed_resets
        return Changes({}, [dot for dot in reset if confirmed.get(dot) == entries[dot] or self._is_final(key, dot[0])])

    def _is_final(self, key: bytes, owner: str) -> bool:
        """Return whether this node has seen every increment that `owner` has made to the object."""
        table, slot = self._table, object_slot(key)
        if owner == table.replica_id and not any(start <= slot < end for start, end in table.sealed):
            return True
        return table.context_of(key).prefix_of(owner) == SEALED


def _subtract(start: int, end: int, excluded: tuple[tuple[int, int], ...]) -> list[tuple[int, int]]:
    """Return the parts of a range that lie outside the sorted ranges in `excluded`."""
    parts = []
    for first, stop in (*excluded, (end, end)):
        if start < min(first, end):
            parts.append((start, min(first, end)))
        start = max(start, stop)
    return parts

"""Adapts the common safety invariants to Multi-Paxos, which accepts log slots out of order.

A Multi-Paxos log differs from a log without holes in three ways:

- Slots may be written in any order, and may be overwritten until they are delivered.
- An entry does not identify its predecessor, so only the first half of "log matching" applies: an index and a term
  identify a single entry.
- An entry is *void* if its predecessor from the same leader was not chosen. It is delivered with an empty payload and
  term 0 (see `quorate.consensus.paxos`). The chosen log and the delivered log can therefore differ.
"""

from __future__ import annotations

from collections.abc import Sequence

from quorate.consensus.api.membership import Configuration, decode_configuration, is_configuration
from quorate.consensus.api.records import CompactedThrough, Entry, Record, RecoveredState, SaveEntry
from quorate.consensus.api.replica import InstallSnapshot, NodeId
from quorate.consensus.common.state import QuorumFactory
from quorate.player.text import Text
from quorate.simulation.invariants.common import GroupInvariants, NodeView, check_delivery, describe_entry
from quorate.simulation.runtime.violation import Violation


class PaxosGroupInvariants(GroupInvariants):
    """Checks the common safety invariants for a Multi-Paxos group, allowing for holes and void entries in the log.

    `committed` holds the entries as they were chosen, and `delivered` holds them as they must be delivered.
    """

    def __init__(
        self, voters: Sequence[NodeId], clock_slack_s: float, quorum_of: QuorumFactory = Configuration.quorum
    ) -> None:
        super().__init__(voters, clock_slack_s)
        self.delivered: list[Entry] = []
        self.void_entries = 0
        self.quorum_of = quorum_of

    def on_start(
        self,
        node: NodeId,
        recovered: RecoveredState,
        now_ms: int,
        initial: Configuration | None = None,
        incarnation: str = "",
    ) -> None:
        super().on_start(node, recovered, now_ms, initial, incarnation)
        self._refresh_quorum(self.views[node])

    def begin_after(self, snapshot: CompactedThrough) -> None:
        super().begin_after(snapshot)
        self.delivered = [*self.committed]

    def _refresh_quorum(self, view: NodeView) -> None:
        super()._refresh_quorum(view)
        view.quorum = self.quorum_of(view.quorum_configuration).phase_2

    def _write(self, view: NodeView, records: Sequence[Record], install: InstallSnapshot | None) -> None:
        for record in records:
            if isinstance(record, SaveEntry):
                self._write_entry(view, record)
            else:
                super()._write(view, [record], install)

    def _write_entry(self, view: NodeView, record: SaveEntry) -> None:
        entry = record.entry
        self._check_entry(view.node, entry, 0)
        # Only delivered slots are checked. In any other slot, the write may be a late proposal from an earlier ballot.
        if entry.index <= view.delivered_index and self.committed[entry.index - 1] != entry:
            chosen = self.committed[entry.index - 1]
            raise Violation(
                "chosen value",
                Text(
                    "node {node} overwrote the chosen entry {chosen} with {entry}",
                    node=view.node,
                    chosen=describe_entry(chosen),
                    entry=describe_entry(entry),
                ),
            )
        view.written.write(record)
        while view.config_changes and view.config_changes[-1][0] >= entry.index:
            view.config_changes.pop()
        if is_configuration(entry.payload):
            view.config_changes.append((entry.index, decode_configuration(entry.payload)))

    def _check_entry(self, node: NodeId, entry: Entry, prev_term: int) -> None:
        super()._check_entry(node, entry, 0)

    def _check_snapshot(self, node: NodeId, index: int, term: int) -> None:
        if index > len(self.delivered) or self.delivered[index - 1].term != term:
            raise Violation(
                "snapshot",
                Text(
                    "node {node} has a snapshot at {index}/{term}, but no such entry was delivered",
                    node=node,
                    index=index,
                    term=term,
                ),
            )

    def _commit(self, view: NodeView, entry: Entry) -> None:
        super()._commit(view, entry)
        prev_term = self.delivered[-1].term if self.delivered else 0
        if entry.payload and entry.term != prev_term:
            if is_configuration(entry.payload):
                raise Violation(
                    "chosen value",
                    Text(
                        "node {node} committed a configuration entry that is void: {entry}",
                        node=view.node,
                        entry=describe_entry(entry),
                    ),
                )
            self.void_entries += 1
            entry = Entry(entry.index, 0, b"")
        self.delivered.append(entry)

    def _deliver(self, view: NodeView, entries: Sequence[Entry]) -> None:
        for entry in entries:
            index = entry.index
            check_delivery(view, entry, is_durable=index in view.durable.entries)
            durable_entry = view.durable.entries[index]
            if index > len(self.committed):
                self._commit(view, durable_entry)
            elif durable_entry != self.committed[index - 1]:
                raise Violation(
                    "state machine safety",
                    Text(
                        "node {node} delivered {entry} from its log entry {durable}, but the chosen entry is {chosen}",
                        node=view.node,
                        entry=describe_entry(entry),
                        durable=describe_entry(durable_entry),
                        chosen=describe_entry(self.committed[index - 1]),
                    ),
                )
            if entry != self.delivered[index - 1]:
                raise Violation(
                    "state machine safety",
                    Text(
                        "node {node} delivered {entry} instead of {expected}",
                        node=view.node,
                        entry=describe_entry(entry),
                        expected=describe_entry(self.delivered[index - 1]),
                    ),
                )
            view.delivered_index = index

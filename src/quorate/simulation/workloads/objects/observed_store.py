"""The store of objects under observation: all replicas must agree, and revisions and log time never go back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from zlib import crc32

from quorate.consensus.api.replica import NodeId
from quorate.services.api import SnapshotSlices, StoreLoader
from quorate.services.objects.store.snapshot import Head
from quorate.services.objects.store.store import Result, Store
from quorate.services.objects.store.table import Table
from quorate.services.objects.store.task_index import QUEUES, TaskIndex
from quorate.simulation.invariants.state_hash import StoreAgreement
from quorate.simulation.workloads.etcd.observed_store import COUNT, CountedLoader, CountedSlices

ROWS_PER_SLICE: Final = 4
"""A simulated store is small; its snapshots shall have many slices, so that commits come in between."""


class ObservedStore(Store):
    """Tells what it came to."""

    def __init__(self, agreement: StoreAgreement, node: NodeId) -> None:
        super().__init__()
        self.commands = 0
        """Applied so far."""
        self._agreement = agreement
        self._node = node

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        before = self.revision, self.log_time_ms
        results = super().apply(commands, time_ms)
        self.commands += len(commands)
        self._agreement.applied(self._node, self.commands, crc32(repr((commands, time_ms, results)).encode()))
        self._check_order(before)
        return results

    def _check_order(self, before: tuple[int, int]) -> None:
        now = self.revision, self.log_time_ms
        if any(later < earlier for earlier, later in zip(before, now, strict=True)):
            text = f"node {self._node}: revision and log time went from {before} to {now}"
            self._agreement.violated("revision order", text)

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._agreement.summed(self._node, self.commands, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotSlices:  # type: ignore[override]
        self.look()
        for table in self._tables():
            table.rows_at_once = ROWS_PER_SLICE
        return CountedSlices(COUNT.pack(self.commands), super().snapshot())

    def restore(self) -> StoreLoader:  # type: ignore[override]
        return CountedLoader(super().restore(), self._loaded)

    def _install(self, index: TaskIndex, head: Head, tables: tuple[Table, ...]) -> None:
        before = self.revision, self.log_time_ms
        super()._install(index, head, tables)
        self._check_order(before)

    def _loaded(self, commands: int) -> None:
        self.commands = commands
        self.look()

    def look(self) -> None:
        """Check that the whole state agrees with the others'."""
        rows = [[(key, table.get(key)) for key in table.keys(b"", None, len(table))] for table in self._tables()]
        due = [self.due(1 << 47, len(self.tasks), queue) for queue in range(QUEUES)]
        forgotten = None if self.forgotten is None else self.forgotten.ranges
        state = (self.revision, self.time_ms, self.horizon_ms, rows, due, forgotten, self.opaque_bytes)
        self._agreement.is_at(self._node, self.commands, crc32(repr(state).encode()))

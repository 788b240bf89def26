"""A Consul store that compares its results and rows with those of the other replicas during a simulation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service, SnapshotChunks, SnapshotLoader
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.service import create_service
from quorate.services.consul.store.store import ConsulStore
from quorate.services.consul.store.txn import Outcome
from quorate.simulation.invariants.state_hash import StateHashChecker, checksum_of
from quorate.simulation.workloads.etcd.observed_store import COMMAND_COUNT, CountedChunks, CountedLoader

ROWS_PER_CHUNK: Final = 16
"""Simulated stores are small. Small chunks make a snapshot take many steps, so that commands can interleave with it."""
MAX_TOMBSTONES: Final = 4
"""Small enough that tombstones are dropped while queries depend on them."""
SETTINGS: Final = ConsulConfig(min_session_ttl_ms=1_000)


def make_observed_consul(node: NodeId, checker: StateHashChecker, *, shared_agent: bool = False) -> Service:
    """Return the Consul service for one node, with a store that reports to the group's state hash checker."""
    service = create_service(replace(SETTINGS, shared_agent=shared_agent))
    return replace(service, create_store=lambda: ObservedStore(checker, node))


class ObservedStore(ConsulStore):
    """A Consul store for simulations, which identifies its state by the number of applied commands."""

    def __init__(self, checker: StateHashChecker, node: NodeId) -> None:
        super().__init__()
        self.max_tombstones = MAX_TOMBSTONES
        self.applied_count = 0
        self._checker = checker
        self._node = node

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Any]:
        results = super().apply(commands, time_ms)
        for command, result in zip(commands, results, strict=False):
            self.applied_count += 1
            fields = (result.entries, result.errors) if isinstance(result, Outcome) else result
            self._checker.check_batch(self._node, self.applied_count, checksum_of(command, time_ms, fields))
        return results

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._checker.check_partial_checksum(self._node, self.applied_count, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotChunks:  # type: ignore[override]
        self.check_state()
        self.table.chunk_rows = ROWS_PER_CHUNK
        return CountedChunks(COMMAND_COUNT.pack(self.applied_count), super().snapshot())

    def restore(self) -> SnapshotLoader:  # type: ignore[override]
        return CountedLoader(super().restore(), self._on_restored)

    def _on_restored(self, applied_count: int) -> None:
        self.applied_count = applied_count
        self.check_state()

    def check_state(self) -> None:
        """Compare the whole state with the other replicas'."""
        if not self.is_applying:
            checksum = checksum_of(self.index, self.min_index, [*self.scan(b"")])
            self._checker.check_state(self._node, self.applied_count, checksum)

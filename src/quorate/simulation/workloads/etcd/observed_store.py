"""An etcd store that checks its invariants during a simulation and compares its state with the other replicas'.

The frontend reads the store directly, so the checks are in a subclass instead of a wrapper. It checks that all replicas
agree, and also:

- "revision order": The revision never decreases, and grows by at most one per command. The compacted revision never
  decreases and never exceeds the current revision.
- "time order": The time at which batches are applied never decreases, even across a snapshot.
- "attached keys": A key is listed by the lease that its version names and by no other, and that lease exists.
- "quota": The keys and their history stay within `max_size_bytes`, if the workload sets it.
- "state machine agreement": A store that was restored from a snapshot equals the store that wrote the snapshot.

Not every command increments the revision, so the store identifies its state by the number of applied commands, and
includes that number in its snapshots.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from struct import Struct
from typing import Final
from zlib import crc32

from quorate.consensus.api.replica import NodeId
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.api import Service, SnapshotChunks, SnapshotLoader
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.snapshot import LoadedState, SnapshotWriter
from quorate.services.etcd.store.store import EtcdStore
from quorate.simulation.invariants.state_hash import StateHashChecker, checksum_of

VERSIONS_PER_CHUNK: Final = 8
"""Simulated stores are small. Small chunks make a snapshot take many steps, so that writes can interleave with it."""
DELETE_BATCH_SIZE: Final = 20
"""Small enough that deleting hundreds of keys takes several steps."""
OPTIONS: Final = EtcdConfig(
    watch_progress_interval_ms=1_000,
    watch_step=5,
    watch_step_delay_ms=1,
    watch_round_bytes=200,
    watch_response_bytes=200,
    watch_rounds=3,
    bcrypt_cost=4,
)
"""etcd's default progress interval of ten minutes is longer than a run. The watch budgets are tiny, so that the
incremental code paths run even with little data. The bcrypt cost is low because hashing takes real time.
"""
COMMAND_COUNT: Final = Struct(">q")
_RANGE_ALL: Final = pb.RangeRequest(key=b"\0", range_end=b"\0")


def make_observed_etcd(checker: StateHashChecker, node: NodeId, max_size_bytes: int | None = None) -> Service:
    """Return the etcd service for one node, with a store that reports to the group's state hash checker."""
    service = create_service(OPTIONS)
    return replace(service, create_store=lambda: ObservedStore(checker, node, max_size_bytes))


class SmallChunkStore(EtcdStore):
    """An etcd store for simulations that writes snapshots in tiny chunks, so that writes interleave with them."""

    def snapshot(self) -> SnapshotWriter:
        writer = super().snapshot()
        writer.versions_per_chunk = VERSIONS_PER_CHUNK
        return writer


class ObservedStore(SmallChunkStore):
    """An etcd store for simulations that checks invariants and reports results and state to compare replicas."""

    def __init__(self, checker: StateHashChecker, node: NodeId, max_size_bytes: int | None = None) -> None:
        super().__init__()
        self.delete_batch_size = DELETE_BATCH_SIZE
        self.applied_count = 0
        """The number of commands applied so far."""
        self._checker = checker
        self._node = node
        self._max_size_bytes = max_size_bytes

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        revision, compacted = self.revision, self.compacted_revision
        if time_ms < self.time_ms:
            self._report_violation("time order", f"time went backwards from {self.time_ms} ms to {time_ms} ms")
        version_count = self._keyspace.history.count
        results = super().apply(commands, time_ms)
        self._checker.on_changes(self._keyspace.history.count - version_count, len(results) < len(commands))
        applied = commands[: len(results)]
        self.applied_count += len(applied)
        self._check_revisions(revision, compacted, len(applied))
        self._checker.on_revision(self)
        if self._max_size_bytes is not None and self.size_bytes > self._max_size_bytes:
            self._report_violation("quota", f"the store has {self.size_bytes} bytes, more than {self._max_size_bytes}")
        # Build lazy responses as the responding node would: immediately after the batch, wherever it ended on this
        # replica.
        responses = [
            result if result.lazy_response is None else self.build_response(result).finish() for result in results
        ]
        # Report each command separately. Batch boundaries differ between replicas, because they depend on how far the
        # key index has caught up with a large deletion.
        for index, (command, response) in enumerate(
            zip(applied, responses, strict=True), self.applied_count - len(applied) + 1
        ):
            self._checker.check_batch(self._node, index, checksum_of(command, time_ms, response))
        return results

    def _check_revisions(self, revision: int, compacted: int, command_count: int) -> None:
        if not revision <= self.revision <= revision + command_count:
            self._report_violation(
                "revision order", f"{command_count} commands changed the revision from {revision} to {self.revision}"
            )
        if not compacted <= self.compacted_revision <= self.revision:
            self._report_violation(
                "revision order", f"the compacted revision changed from {compacted} to {self.compacted_revision}"
            )

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._checker.check_partial_checksum(self._node, self.applied_count, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotChunks:  # type: ignore[override]
        self.check_state()
        return CountedChunks(COMMAND_COUNT.pack(self.applied_count), super().snapshot())

    def restore(self) -> SnapshotLoader:  # type: ignore[override]
        return CountedLoader(super().restore(), self._on_restored)

    def install(self, state: LoadedState) -> None:
        if state.revision < self.revision:
            self._report_violation(
                "revision order", f"a snapshot moved the revision back from {self.revision} to {state.revision}"
            )
        super().install(state)

    def _on_restored(self, applied_count: int) -> None:
        self.applied_count = applied_count
        self.check_state()

    def check_state(self) -> None:
        """Check the lease attachments and compare the whole state with the other replicas'.

        Takes about 2 us per version.
        """
        self._check_leases()
        self._checker.check_state(self._node, self.applied_count, crc32(self.digest().encode()))

    def _check_leases(self) -> None:
        response = pb.RangeResponse.FromString(self.range(_RANGE_ALL).body)
        attached = {(item.lease, item.key) for item in response.kvs if item.lease}
        keys_of, revision = self._keyspace.lease_keys, self.revision
        listed = {(lease_id, key) for lease_id, lease in self.leases.items() for key in keys_of(lease, revision)}
        if attached != listed:
            self._report_violation(
                "attached keys",
                f"(lease, key) pairs found only in keys: {sorted(attached - listed)}; only in leases: "
                f"{sorted(listed - attached)}",
            )

    def _report_violation(self, check: str, text: str) -> None:
        self._checker.report_violation(check, f"node {self._node} at revision {self.revision}: {text}")


class CountedChunks:
    """Prepends the number of applied commands to a simulated store's snapshot, so that replicas can be compared."""

    def __init__(self, count: bytes, chunks: SnapshotChunks) -> None:
        self._count = count
        self._chunks = chunks

    def __iter__(self) -> Iterator[bytes]:
        yield self._count
        yield from self._chunks

    def close(self) -> None:
        self._chunks.close()


class CountedLoader:
    """Loads a snapshot written by `CountedChunks` and passes the number of applied commands to a callback."""

    def __init__(self, loader: SnapshotLoader, on_restored: Callable[[int], None]) -> None:
        self._loader = loader
        self._on_restored = on_restored
        self._count: int | None = None

    def feed(self, chunk: bytes) -> None:
        if self._count is None:
            if len(chunk) != COMMAND_COUNT.size:
                raise ValueError(f"snapshot: expected the number of commands, found {len(chunk)} bytes")
            (self._count,) = COMMAND_COUNT.unpack(chunk)
        else:
            self._loader.feed(chunk)

    def finish(self) -> None:
        self._loader.finish()
        if self._count is not None:
            self._on_restored(self._count)

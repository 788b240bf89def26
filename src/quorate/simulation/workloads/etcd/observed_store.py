"""The etcd store under observation.

The door reads the store directly, so what watches is the store itself: a subclass that does what its parent does and
looks at the outcome.  Checked, beside the agreement of all replicas:

    revision order      revisions never go back, and a batch takes at most one for each of its commands; nor does what
                        was compacted go back, or beyond the present
    time order          the time that batches are applied with never goes back, over a snapshot neither
    attached keys       a key is in the list of the lease that its version names, and in no other; that lease is there
    state machine agreement   also of a store that was loaded from a snapshot: it is what the store was, from
                        which the snapshot was made

Not every command takes a revision, so an observed store counts commands, and its snapshots carry that number.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from struct import Struct
from typing import Final
from zlib import crc32

from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service, SnapshotSlices, StoreLoader
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.service import make_service
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.snapshot import Loaded, SnapshotWriter
from quorate.services.etcd.store.store import Store
from quorate.simulation.invariants.state_hash import StoreAgreement
from quorate.wire.etcd import etcd_pb2 as pb

VERSIONS_PER_SLICE: Final = 8
"""A simulated store is small; its snapshots shall have many slices, so that writes come in between."""
DELETED_AT_ONCE: Final = 20
"""So that hundreds of keys take several calls."""
OPTIONS: Final = EtcdOptions(
    watch_progress_interval_ms=1_000,
    watch_step=5,
    watch_step_delay_ms=1,
    watch_turn_bytes=200,
    watch_response_bytes=200,
    watch_rounds=3,
    bcrypt_cost=4,
)
"""etcd's ten minutes are more than a run lasts; the watch budgets are tiny, so that the incremental paths run on little
data; and passwords are hashed in real time."""
COUNT: Final = Struct(">q")
_EVERYTHING: Final = pb.RangeRequest(key=b"\0", range_end=b"\0")


def observed_etcd(agreement: StoreAgreement, node: NodeId) -> Service:
    """The service for one node; the agreement is that of its group."""
    service = make_service(OPTIONS)
    return replace(service, create_store=lambda: ObservedStore(agreement, node))


class FinelySlicedStore(Store):
    """A store whose snapshots take many slices although it is small, so that writes come between them."""

    def snapshot(self) -> SnapshotWriter:
        writer = super().snapshot()
        writer.versions_per_slice = VERSIONS_PER_SLICE
        return writer


class ObservedStore(FinelySlicedStore):
    """An etcd store that tells what it came to."""

    def __init__(self, agreement: StoreAgreement, node: NodeId) -> None:
        super().__init__(OPTIONS.quota_bytes)
        self.deleted_at_once = DELETED_AT_ONCE
        self.commands = 0
        """Applied so far."""
        self._agreement = agreement
        self._node = node

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        revision, compacted = self.revision, self.compacted_revision
        if time_ms < self.time_ms:
            self._blame("time order", f"time goes back, from {self.time_ms} to {time_ms} ms")
        versions = self._keyspace.history.count
        results = super().apply(commands, time_ms)
        self._agreement.changed(self._keyspace.history.count - versions, len(results) < len(commands))
        done = commands[: len(results)]
        self.commands += len(done)
        self._check_revisions(revision, compacted, len(done))
        # Read as by the node that answers: right behind the batch, wherever that ended here.
        answers = [result if result.answer is None else self.complete(result).finish() for result in results]
        # One by one: where a batch ends also depends on how far the index has followed a large deletion.
        for number, (command, answer) in enumerate(zip(done, answers, strict=True), self.commands - len(done) + 1):
            # Not `hash`, which differs from process to process.
            self._agreement.applied(self._node, number, crc32(repr((command, time_ms, answer)).encode()))
        return results

    def _check_revisions(self, revision: int, compacted: int, commands: int) -> None:
        if not revision <= self.revision <= revision + commands:
            self._blame("revision order", f"{commands} commands led from revision {revision} to {self.revision}")
        if not compacted <= self.compacted_revision <= self.revision:
            self._blame("revision order", f"compacted to {self.compacted_revision}, from {compacted}")

    def checksum(self, part: bytes) -> int:
        checksum = super().checksum(part)
        self._agreement.summed(self._node, self.commands, part, checksum)
        return checksum

    def snapshot(self) -> SnapshotSlices:  # type: ignore[override]
        self.look()
        return CountedSlices(COUNT.pack(self.commands), super().snapshot())

    def restore(self) -> StoreLoader:  # type: ignore[override]
        return CountedLoader(super().restore(), self._loaded)

    def install(self, loaded: Loaded) -> None:
        if loaded.revision < self.revision:
            self._blame("revision order", f"a snapshot takes it from revision {self.revision} to {loaded.revision}")
        super().install(loaded)

    def _loaded(self, commands: int) -> None:
        self.commands = commands
        self.look()

    def look(self) -> None:
        """Check the whole state, and that it agrees with the others'.  Takes about 2 us for each version."""
        self._check_leases()
        self._agreement.is_at(self._node, self.commands, crc32(self.digest().encode()))

    def _check_leases(self) -> None:
        found = pb.RangeResponse.FromString(self.range(_EVERYTHING).body)
        attached = {(item.lease, item.key) for item in found.kvs if item.lease}
        keys_of, revision = self._keyspace.keys_of, self.revision
        listed = {(number, key) for number, lease in self.leases.items() for key in keys_of(lease, revision)}
        if attached != listed:
            self._blame(
                "attached keys",
                f"only versions say {sorted(attached - listed)}, {sorted(listed - attached)} only leases",
            )

    def _blame(self, check: str, text: str) -> None:
        self._agreement.violated(check, f"node {self._node} at revision {self.revision}: {text}")


class CountedSlices:
    """A snapshot's slices behind one with the number of commands applied."""

    def __init__(self, count: bytes, slices: SnapshotSlices) -> None:
        self._count = count
        self._slices = slices

    def __iter__(self) -> Iterator[bytes]:
        yield self._count
        yield from self._slices

    def close(self) -> None:
        self._slices.close()


class CountedLoader:
    """Reads them, and tells that number in the end."""

    def __init__(self, loader: StoreLoader, loaded: Callable[[int], None]) -> None:
        self._loader = loader
        self._loaded = loaded
        self._count: int | None = None

    def feed(self, slice_: bytes) -> None:
        if self._count is None:
            if len(slice_) != COUNT.size:
                raise ValueError(f"snapshot: expected the number of commands, found {len(slice_)} bytes")
            (self._count,) = COUNT.unpack(slice_)
        else:
            self._loader.feed(slice_)

    def finish(self) -> None:
        self._loader.finish()
        if self._count is not None:
            self._loaded(self._count)

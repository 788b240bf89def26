"""Tests that the observed etcd store detects inconsistencies, including across snapshots."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, PutRequest, RangeRequest
from quorate.services.api import SnapshotChunks
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.etcd.observed_store import ObservedStore


def stores() -> tuple[ObservedStore, ObservedStore, list[Violation]]:
    violations: list[Violation] = []
    hash_checker = StateHashChecker(violations.append)
    return ObservedStore(hash_checker, 0), ObservedStore(hash_checker, 1), violations


def put(key: bytes, value: bytes = b"x", lease: int = 0) -> bytes:
    return commands.PUT + PutRequest(key=key, value=value, lease=lease).SerializeToString()


def compact(revision: int) -> bytes:
    return commands.COMPACT + CompactionRequest(revision=revision).SerializeToString()


BATCH = [commands.grant(7, 5), *(put(b"%d" % number, lease=7) for number in range(30)), compact(10)]


def restore(store: ObservedStore, chunks: SnapshotChunks) -> None:
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()


def checks(violations: list[Violation]) -> list[str]:
    return [violation.check for violation in violations]


def test_checksum_mismatch_is_detected() -> None:
    first, second, violations = stores()
    for store in (first, second):
        store.apply(BATCH, 5)
    parts = [*first.checksum_parts()]
    assert [first.checksum(part) for part in parts] == [second.checksum(part) for part in parts]
    assert violations == []
    second.time_ms += 1
    second.checksum(parts[0])
    assert checks(violations) == ["checksums"]


def test_equal_and_restored_stores_agree() -> None:
    first, second, violations = stores()
    first.apply(BATCH, 5)
    chunks = first.snapshot()
    first.apply([put(b"later")], 6)
    assert len([*chunks]) > 4
    chunks.close()
    second.apply(BATCH, 5)
    restore(second, second.snapshot())
    second.apply([put(b"later")], 6)
    first.check_state()
    second.check_state()
    assert violations == []
    assert first.applied_count == second.applied_count == 33
    assert first.revision == second.revision == 32


@pytest.mark.parametrize(("batch", "time_ms"), [([*BATCH[:-1], compact(9)], 5), (BATCH, 6)], ids=["commands", "time"])
def test_different_commands_or_timestamps_are_detected(batch: list[bytes], time_ms: int) -> None:
    first, second, violations = stores()
    first.apply(BATCH, 5)
    second.apply(batch, time_ms)
    assert {*checks(violations)} == {"state machine agreement"}


def test_check_state_detects_different_state() -> None:
    first, second, violations = stores()
    for store in (first, second):
        store.apply(BATCH, 5)
    second._keyspace.put(b"0", b"y", 7, second.revision)
    first.check_state()
    second.check_state()
    assert checks(violations) == ["state machine agreement"]


def test_time_or_revision_going_backwards_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    first, _, violations = stores()
    first.apply(BATCH[:5], 5)
    first.apply(BATCH[5:6], 4)
    assert checks(violations) == ["time order"]
    apply = EtcdStore.apply

    def apply_and_rewind(self: EtcdStore, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        results = apply(self, commands, time_ms)
        self.revision -= 3
        return results

    monkeypatch.setattr(EtcdStore, "apply", apply_and_rewind)
    first.apply([put(b"k")], 5)
    assert checks(violations) == ["time order", "revision order"]


def test_restoring_older_snapshot_is_detected() -> None:
    first, second, violations = stores()
    first.apply(BATCH, 5)
    second.apply(BATCH, 5)
    second.apply([put(b"k")], 6)
    restore(second, first.snapshot())
    assert checks(violations) == ["revision order"]


def test_mismatch_between_keys_and_leases_is_detected() -> None:
    first, _, violations = stores()
    first.apply(BATCH, 5)
    first.leases[7].keys.discard(b"3")
    first.check_state()
    first.leases[7].keys.update((b"3", b"other"))
    first.check_state()
    assert checks(violations) == ["attached keys", "attached keys", "state machine agreement"]
    assert first.range(RangeRequest(key=b"3")).error is None


def test_snapshot_without_command_count_is_rejected() -> None:
    first, second, _ = stores()
    first.apply(BATCH, 5)
    with pytest.raises(ValueError, match="number of commands"):
        restore(second, EtcdStore.snapshot(first))

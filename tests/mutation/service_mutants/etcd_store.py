"""Mutants of the etcd store: key versions, transactions, leases and snapshots."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_KEYSPACE: Final = "quorate.services.etcd.mvcc.keyspace"
_SNAPSHOT: Final = "quorate.services.etcd.store.snapshot"
_STORE: Final = "quorate.services.etcd.store.store"
_TXN: Final = "quorate.services.etcd.store.txn"


def _etcd(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "etcd", check=check)


MUTANTS: Final = (
    _etcd(
        "range_cache_is_not_invalidated",
        "A range returns current values: a put leaves the key's previous version in the cache",
        Change("quorate.services.etcd.mvcc.range_cache", "if self._size_bytes and key in self.fields:", "if False:"),
        check=("reads", "writes", "state machine agreement"),
    ),
    _etcd(
        "unequal_values_compare_as_greater",
        "Values are compared bytewise: any unequal value compares as greater",
        Change(
            _TXN,
            "self._value_bytes = len(compare.value)\n",
            """self._value_bytes = len(compare.value)
        if field == "value" and self._operator is operator.gt:
            self._operator = operator.ne
""",
        ),
        check="watches",
    ),
    _etcd(
        "missing_key_has_an_empty_value",
        "Value comparisons fail for a missing key: the key is treated as having an empty value",
        Change(_TXN, 'return self._field != "value" and self.holds(ABSENT)', "return self.holds(ABSENT)"),
        check="watches",
    ),
    _etcd(
        "empty_value_never_compared",
        "Empty values are compared like any other: the comparison skips keys with an empty value",
        Change(
            _TXN,
            "version = keyspace.latest(compare.key)\n",
            """version = keyspace.latest(compare.key)
            if version is not None and compare.target == pb.Compare.VALUE and not version.value:
                version = None
""",
        ),
        check="writes",
    ),
    _etcd(
        "compaction_drops_live_version",
        "Compaction keeps each key's version at its revision: a version written at exactly that revision is lost",
        Change(
            _KEYSPACE,
            "if discard_count and older[discard_count - 1].version:\n",
            """if (
            discard_count
            and older[discard_count - 1].version
            and older[discard_count - 1].mod_revision != compacted_revision
        ):
""",
        ),
        check="watches",
    ),
    _etcd(
        "historical_read_sees_later_version",
        "A historical read sees the state at its revision: it also sees the next revision",
        Change(
            _KEYSPACE,
            "if version.mod_revision > revision:",
            "if version.mod_revision > revision + 1:",
        ),
        check="watches",
    ),
    _etcd(
        "previous_version_skips_one",
        "prev_kv is the preceding version: it skips one version if a key changes in consecutive revisions",
        Change(_STORE, "revision = version.mod_revision - 1", "revision = version.mod_revision - 2"),
        check="watches",
    ),
    _etcd(
        "deletion_in_one_step",
        "Large deletions do not block heartbeats: all keys are deleted in a single step",
        Change(_TXN, "if len(keys) <= batch_size:", "if batch_size:"),
        check="event loop stall",
    ),
    _etcd(
        "delete_takes_no_revision",
        "Every change has its own revision: a deletion shares the revision of the next change",
        Change(
            _STORE,
            """write_result = yield from executor.delete(request)
        if executor.change_count:
            self._end_revision()
""",
            "write_result = yield from executor.delete(request)\n",
        ),
        check="writes",
    ),
    _etcd(
        "empty_delete_takes_revision",
        "Only changes increment the revision: a deletion that matches no key increments it too",
        Change(
            _STORE,
            """write_result = yield from executor.delete(request)
        if executor.change_count:
            self._end_revision()
""",
            """write_result = yield from executor.delete(request)
        self._end_revision()
""",
        ),
        check="node failed",
    ),
    _etcd(
        "txn_reads_state_before_it",
        "A transaction sees its own writes: its reads see the state from before the transaction",
        Change(
            _TXN,
            "version = keyspace.get_at(request.key, revision) if revision > 0 else keyspace.latest(request.key)\n",
            """version = (
            keyspace.get_at(request.key, revision)
            if revision > 0
            else keyspace.get_at(request.key, self._base_revision)
        )
""",
        ),
        Change(
            _TXN,
            "return lazy_response.DeferredRange(self.revision, request, self.change_count)",
            "return lazy_response.DeferredRange(self.revision, request, 0)",
        ),
        check="writes",
    ),
    _etcd(
        "txn_compares_any_key_of_range",
        "A range comparison must hold for every key: one matching key is enough",
        Change(_TXN, "if not all(predicate.holds(version)", "if not any(predicate.holds(version)"),
        check="watches",
    ),
    _etcd(
        "recreated_key_gets_old_create_revision",
        "A recreated key gets a new create revision: it gets an earlier revision instead",
        Change(
            _KEYSPACE,
            "                version = KeyVersion(key, value, revision, revision, 1, lease)\n",
            "                version = KeyVersion(key, value, revision - 1, revision, 1, lease)\n",
        ),
        check="node failed",
    ),
    _etcd(
        "batched_puts_share_create_revision",
        "A new key's create revision is that of its put: consecutive puts all use the first one's",
        Change(
            _KEYSPACE,
            "version = self._index_put(key, value, 0, revision, new_keys, recreated_keys)",
            "version = self._index_put(key, value, 0, revision - len(versions), new_keys, recreated_keys)",
        ),
        check="tests/components/services/etcd/store/test_store.py::test_batched_puts_create_keys_at_their_own_revisions",
    ),
    _etcd(
        "batched_put_keeps_old_lease",
        "A put without a lease detaches the key: in a batch of puts, the key stays attached to its old lease",
        Change(
            _KEYSPACE,
            "if latest is None or not latest.version or latest.lease or has_lazy_deletes:",
            "if latest is None or not latest.version or has_lazy_deletes:",
        ),
        check="attached keys",
    ),
    _etcd(
        "key_stays_with_former_lease",
        "A key belongs only to its latest lease: it also stays attached to the previous one",
        Change(
            _KEYSPACE,
            "                if latest.lease:\n",
            "                if latest.lease and not lease:\n",
        ),
        check="attached keys",
    ),
    _etcd(
        "end_of_lease_leaves_key",
        "Ending a lease deletes all of its keys: one key is left behind",
        Change(
            _STORE,
            "keys = yield from sorted_lease_keys(keyspace, lease, self.revision)",
            "keys = (yield from sorted_lease_keys(keyspace, lease, self.revision))[: max(1, len(lease.keys) - 1)]",
        ),
        check="node failed",
    ),
    _etcd(
        "restore_loses_lease_epoch",
        "Replicas are identical: restoring a snapshot does not restore the lease epoch counter",
        Change(_STORE, "        self._lease_epoch = state.lease_epoch\n", ""),
        check="state machine agreement",
    ),
    _etcd(
        "restore_loses_compacted_revision",
        "Reads of compacted revisions are rejected: restoring a snapshot loses the compacted revision",
        Change(_STORE, "        self.compacted_revision = state.compacted_revision\n", ""),
        check="state machine agreement",
    ),
    _etcd(
        "snapshot_includes_later_versions",
        "A snapshot captures one log index: it includes versions appended while it is being written",
        Change(
            _SNAPSHOT,
            "for version in islice(history.since(0), header.version_count):",
            "for version in history.since(0):",
        ),
        Change(_SNAPSHOT, "from itertools import islice\n", ""),
        Change(
            _SNAPSHOT,
            "expected = (header.version_count, header.lease_count, header.size_bytes, header.auth_record_count)",
            "expected = (self._version_count, header.lease_count, header.size_bytes, header.auth_record_count)",
        ),
        check="node failed",
    ),
)

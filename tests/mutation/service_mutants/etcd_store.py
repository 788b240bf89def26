"""Bugs in the etcd store: its versions, transactions, leases, snapshots."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_KEYSPACE: Final = "quorate.services.etcd.mvcc.keyspace"
_SNAPSHOT: Final = "quorate.services.etcd.store.snapshot"
_STORE: Final = "quorate.services.etcd.store.store"
_TRANSACTIONS: Final = "quorate.services.etcd.store.txn"


def _etcd(name: str, breaks: str, *changes: Change) -> Mutant:
    return Mutant(name, breaks, changes, "etcd")


MUTANTS: Final = (
    _etcd(
        "values_only_equal_or_not",
        "values are compared as bytes: one that differs passes for greater, whichever comes first",
        Change(
            _TRANSACTIONS,
            "    read = attrgetter(field)\n",
            "    read = attrgetter(field)\n"
            '    if field == "value" and holds is operator.gt:\n'
            "        holds = operator.ne\n",
        ),
    ),
    _etcd(
        "missing_key_has_an_empty_value",
        "a missing key has no value to compare: it passes for one whose value is empty",
        Change(_TRANSACTIONS, "return compare.target != pb.Compare.VALUE and holds(", "return holds("),
    ),
    _etcd(
        "empty_value_never_compared",
        "an empty value is a value: a key that has it passes for missing",
        Change(
            _TRANSACTIONS,
            "            if not all(map(holds, versions)):\n",
            "            if compare.target == pb.Compare.VALUE:\n"
            "                versions = [version for version in versions if version.value]\n"
            "            if not versions:\n"
            "                continue\n"
            "            if not all(map(holds, versions)):\n",
        ),
    ),
    _etcd(
        "compaction_forgets_live_version",
        "a compaction keeps what every key was at its revision: of a key that was changed at that very one it does not",
        Change(
            _KEYSPACE,
            "if count and older[count - 1].version:",
            "if count and older[count - 1].version and older[count - 1].mod_revision != compacted_revision:",
        ),
    ),
    _etcd(
        "old_read_sees_later_version",
        "a read at a revision is of the state as of that one: it sees the change behind it",
        Change(
            _KEYSPACE,
            "        if version.mod_revision > revision:",
            "        if version.mod_revision > revision + 1:",
        ),
    ),
    _etcd(
        "previous_version_skips_one",
        "prev_kv is what the key was right before: of a key that changes twice in a row it is what it was before that",
        Change(_STORE, "revision = version.mod_revision - 1", "revision = version.mod_revision - 2"),
    ),
    _etcd(
        "deletion_in_one_call",
        "a deletion of any size leaves time for heartbeats: all of its keys go in one call of the store",
        Change(_TRANSACTIONS, "    if len(keys) <= at_once:\n", "    if at_once:\n"),
    ),
    _etcd(
        "delete_takes_no_revision",
        "every change has a revision of its own: a deletion shares that of the next change",
        Change(
            _STORE,
            """        if run.changes:
            self._end_revision()
        if not (changed""",
            "        if not (changed",
        ),
    ),
    _etcd(
        "empty_delete_takes_revision",
        "what changes nothing takes no revision: a deletion that found nothing does, and nobody hears of it",
        Change(
            _STORE,
            """        if run.changes:
            self._end_revision()
        if not (changed""",
            """        self._end_revision()
        if not (changed""",
        ),
    ),
    _etcd(
        "txn_reads_state_before_it",
        "a transaction sees its own writes: reads in it are of the state before",
        Change(
            _TRANSACTIONS,
            "keyspace.latest(request.key)\n        return",
            "keyspace.at(request.key, self._before)\n        return",
        ),
        Change(
            _TRANSACTIONS,
            "lazy_response.Unread(self.revision, request, self.changes)",
            "lazy_response.Unread(self.revision, request, 0)",
        ),
    ),
    _etcd(
        "txn_compares_any_key_of_range",
        "a transaction is done if all of its comparisons hold: of a range it is enough that one key's does",
        Change(_TRANSACTIONS, "if not all(map(holds, versions)):", "if not any(map(holds, versions)):"),
    ),
    _etcd(
        "version_goes_on_after_deletion",
        "a key that was deleted begins anew: it goes on with the create revision that it had",
        Change(
            _KEYSPACE,
            """                version = Version(key, value, revision, revision, 1, lease)
                forgettable = 0
""",
            """                version = Version(key, value, revision - 1, revision, 1, lease)
                forgettable = 0
""",
        ),
    ),
    _etcd(
        "puts_in_a_row_share_create_revision",
        "a key that a put makes is made at that put's revision: of several in a row, at the first one's",
        Change(
            _KEYSPACE,
            "version = self._change(key, value, 0, revision, born, reborn)",
            "version = self._change(key, value, 0, revision - len(versions), born, reborn)",
        ),
    ),
    _etcd(
        "put_in_a_row_stays_with_lease",
        "a put without a lease takes its key off the one that it hung on: of several in a row, it goes with it still",
        Change(_KEYSPACE, "not latest.version or latest.lease or", "not latest.version or"),
    ),
    _etcd(
        "key_stays_with_former_lease",
        "a key hangs on the lease that it was last put under: it goes with the one before as well",
        Change(
            _KEYSPACE,
            "                if latest.lease:\n                    self",
            "                if latest.lease and not lease:\n                    self",
        ),
    ),
    _etcd(
        "end_of_lease_leaves_key",
        "a lease takes all of its keys with it: one of several stays",
        Change(
            _STORE,
            "keys = yield from sorted_keys_of(keyspace, lease, self.revision)",
            "keys = (yield from sorted_keys_of(keyspace, lease, self.revision))[: max(1, len(lease.keys) - 1)]",
        ),
    ),
    _etcd(
        "restore_forgets_lease_generation",
        "replicas are the same: who restored a snapshot counts leases from where it stood before",
        Change(_STORE, "        self._lease_generation = loaded.lease_generation\n", ""),
    ),
    _etcd(
        "restore_forgets_compacted_revision",
        "what was compacted is refused: who restored a snapshot answers with what is left of it",
        Change(_STORE, "        self.compacted_revision = loaded.compacted_revision\n", ""),
    ),
    _etcd(
        "snapshot_goes_on_with_history",
        "a snapshot is of one position: what is appended while it is written gets into it, and is applied again",
        Change(_SNAPSHOT, "islice(history.since(0), head.version_count)", "history.since(0)"),
        Change(_SNAPSHOT, "from itertools import islice\n", ""),
        Change(_SNAPSHOT, "expected = (head.version_count,", "expected = (self._version_count,"),
    ),
)

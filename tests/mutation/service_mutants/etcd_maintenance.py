"""Mutants of etcd's cluster, maintenance and lock APIs: members, snapshots, hashes and server-side locks."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_CLUSTER_RPC: Final = "quorate.services.etcd.rpc.cluster"
_BBOLT_EXPORT: Final = "quorate.services.etcd.backup.bbolt_export"
_LOCK_ELECTION: Final = "quorate.services.etcd.rpc.lock_election"
_EXPORT: Final = "quorate.services.etcd.store.export"
_MEMBERSHIP_STORE: Final = "quorate.services.membership.store"
_OPERATIONS: Final = "quorate.node.admin.operations"
_MAINTENANCE_TESTS: Final = "tests/components/services/etcd/rpc/test_maintenance.py"


def _etcd(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "etcd", check=check)


MUTANTS: Final = (
    _etcd(
        "member_added_twice",
        "Each member is listed once: a retried MemberAdd adds the same address under a second id",
        Change(
            _CLUSTER_RPC,
            "raise RpcError.from_etcd_error(EtcdError.PEER_URL_EXISTS)",
            "pass",
        ),
        Change(_OPERATIONS, "if rejection is None and isinstance(change, Add):", "if False:"),
        Change(
            _MEMBERSHIP_STORE, "if other.node != node and normalize_address(other.address) == normalized:", "if False:"
        ),
        check=f"{_MAINTENANCE_TESTS}::test_member_update_rejects_changed_or_duplicate_peer_url",
    ),
    _etcd(
        "hash_skips_tombstones",
        "The hash covers every change: it skips tombstones, so a missed deletion goes undetected",
        Change(
            _BBOLT_EXPORT,
            "if version.mod_revision > export.compacted_revision or export.is_latest_at(version, keep_revision):\n",
            """if (
            version.version
            and version.mod_revision > export.compacted_revision
            or export.is_latest_at(version, keep_revision)
        ):
""",
        ),
        check="hashes",
    ),
    _etcd(
        "lock_granted_when_predecessor_leaves",
        "Mutual exclusion: a waiter acquires the lock when its predecessor leaves, even if that was not the holder",
        Change(
            _LOCK_ELECTION,
            """await _next_event(local_client, ranges, txn_response.header, pb.Event.DELETE)
""",
            """await _next_event(local_client, ranges, txn_response.header, pb.Event.DELETE)
                return txn_response.header
""",
        ),
        check="locks",
    ),
    _etcd(
        "snapshot_without_deletions",
        "A snapshot matches the store: it omits deletions, so deleted keys reappear",
        Change(
            _EXPORT,
            "yield sub_revision, version\n",
            """if version.version:
                yield sub_revision, version
""",
        ),
        check="hashes",
    ),
    _etcd(
        "snapshot_without_leases",
        "A snapshot matches the store: it omits leases, so keys refer to leases that do not exist",
        Change(
            _BBOLT_EXPORT, "Bucket(LEASE_BUCKET, lambda: map(_lease_entry, leases)),", "Bucket(LEASE_BUCKET, tuple),"
        ),
        check="snapshot restore",
    ),
    _etcd(
        "snapshot_omits_last_revision",
        "A snapshot captures one point in time: it omits the last revision but includes its effect on leases",
        Change(_EXPORT, "if revision > self.revision:", "if revision >= self.revision:"),
        check="hashes",
    ),
    Mutant(
        "full_quota_refuses_admitted_work",
        "A full queue can be drained: the quota has no headroom",
        (
            Change(
                "quorate.services.etcd.pipeline.quota_policy",
                "headroom_bytes = hard_limit_of(start_bytes) - start_bytes",
                "headroom_bytes = 0",
            ),
        ),
        "small-quota",
        check="quota",
    ),
    Mutant(
        "history_is_not_compacted_by_size",
        "The quota bounds the history: it is only compacted by age",
        (
            Change(
                "quorate.services.etcd.rpc.auto_compaction",
                "or self._is_in_flight or not self._retention_ms:",
                "or True:",
            ),
        ),
        "small-quota",
        check="quota",
    ),
    Mutant(
        "lost_race_for_a_job_counts_as_growth",
        "Workers are not refused at a full quota: moving a key that is gone counts as adding one",
        (
            Change(
                "quorate.services.etcd.store.growth",
                "() if requires_missing_key(self._keyspace, txn) else txn.success[:]",
                "txn.success[:]",
            ),
        ),
        "small-quota",
        check="quota",
    ),
)

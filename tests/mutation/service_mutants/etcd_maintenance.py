"""Bugs in what the etcd service does for operators and for clients without recipes: snapshots, hashes, locks."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CALLS: Final = "quorate.services.etcd.rpc.cluster"
_DATABASE: Final = "quorate.services.etcd.backup.bbolt_export"
_ELECTIONS: Final = "quorate.services.etcd.rpc.lock_election"
_EXPORT: Final = "quorate.services.etcd.store.export"
_MEMBERS: Final = "quorate.services.membership.store"
_OPERATIONS: Final = "quorate.node.admin.operations"


def _etcd(name: str, breaks: str, *changes: Change) -> Mutant:
    return Mutant(name, breaks, changes, "etcd")


MUTANTS: Final = (
    _etcd(
        "member_added_twice",
        "each member counts once: who asks again, having heard no answer, adds it under another id, as nobody looks",
        Change(
            _CALLS,
            "            raise Failed.of(EtcdError.PEER_URL_EXISTS)\n",
            "            pass\n",
        ),
        Change(_OPERATIONS, "if refusal is None and isinstance(change, Add):", "if False:"),
        Change(_MEMBERS, "if other.node != node and normalise(other.address) == wanted:", "if False:"),
    ),
    _etcd(
        "hash_skips_tombstones",
        "each change leaves its mark in the hash: a member that has missed a deletion has the hash of the others",
        Change(
            _DATABASE,
            "        if version.mod_revision > export.compacted_revision or",
            "        if version.version and version.mod_revision > export.compacted_revision or",
        ),
    ),
    _etcd(
        "lock_given_to_all_who_wait",
        "a lock has one holder: whoever waits is told that it has it when the one in front goes, wherever that stood",
        Change(
            _ELECTIONS,
            "answer.header, pb.Event.DELETE)\n\n\nasync def _next_event",
            "answer.header, pb.Event.DELETE)\n        return answer.header\n\n\nasync def _next_event",
        ),
    ),
    _etcd(
        "snapshot_without_deletions",
        "a snapshot holds what the store held: keys that were deleted are there again",
        Change(
            _EXPORT,
            "            yield number, version\n",
            "            if version.version:\n                yield number, version\n",
        ),
    ),
    _etcd(
        "snapshot_forgets_leases",
        "a snapshot holds what the store held: keys hang on leases that are not there",
        Change(_DATABASE, "Bucket(LEASE, lambda: map(_lease, leases))", "Bucket(LEASE, tuple)"),
    ),
    _etcd(
        "snapshot_of_a_moment_too_early",
        "a snapshot is of one moment: the last revision is left out, but not what it did to leases",
        Change(
            _EXPORT, "                if revision > self.revision:", "                if revision >= self.revision:"
        ),
    ),
)

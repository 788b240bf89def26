"""Mutants of the checks that let a lock's waiter rely on a local read, in the client and in the Lock RPC."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CLIENT: Final = "quorate.client.recipes.wait_queue"
_SERVER: Final = "quorate.services.etcd.rpc.lock_election"


def _handover(name: str, description: str, change: Change, test: str) -> Mutant:
    return Mutant(name, description, (change,), "etcd", check=f"tests/simulation/test_lock_handover.py::{test}")


MUTANTS: Final = (
    _handover(
        "waiter_ignores_own_claim",
        "Mutual exclusion: a waiter acquires the lock although its claim was deleted",
        Change(_CLIENT, "compare=[is_queued]", "compare=[]"),
        "test_waiter_whose_claim_was_deleted_rejoins_at_the_back",
    ),
    _handover(
        "semaphore_waiter_ignores_own_claim",
        "A semaphore never exceeds its limit: a waiter gets a permit although its claim was deleted",
        Change("quorate.client.recipes.semaphore", " if position in window else 0", ""),
        "test_waiter_whose_claim_was_deleted_rejoins_at_the_back",
    ),
    _handover(
        "waiter_ignores_older_claims",
        "Mutual exclusion: the read after a deletion checks only the waiter's own claim",
        Change(
            _CLIENT,
            "if not predecessors or not wait:",
            """if self._min_read_revision != self.token:
            return True
        if not predecessors or not wait:""",
        ),
        "test_waiter_keeps_waiting_when_its_predecessor_gives_up",
    ),
    _handover(
        "waiter_ignores_read_revision",
        "Waiters acquire in FIFO order: a waiter believes a lagging node that does not have its claim yet",
        Change(_CLIENT, "if response.header.revision >= min_revision:", "if True:"),
        "test_waiter_that_switches_to_a_lagging_node_keeps_its_place",
    ),
    _handover(
        "waiter_ignores_expired_session",
        "Mutual exclusion: a paused waiter acquires the lock after its session has expired",
        Change(_CLIENT, "if not self.session.is_live:", "if False:"),
        "test_waiter_whose_session_expires_during_the_read_rejoins",
    ),
    _handover(
        "lock_timeout_trusts_local_read",
        "`NotAcquired` means that the lock was held: a lagging node reports a holder that has released it",
        Change(_CLIENT, "self._min_read_revision if wait else None", "self._min_read_revision"),
        "test_timeout_is_not_decided_by_a_lagging_node",
    ),
    _handover(
        "lock_rpc_ignores_own_claim",
        "Mutual exclusion: the Lock RPC succeeds although the caller's lease was revoked",
        Change(_SERVER, "if not own_kvs or own_kvs[0].create_revision != claim.revision:", "if False:"),
        "test_rpc_fails_if_its_lease_was_revoked",
    ),
    _handover(
        "lock_rpc_ignores_older_claims",
        "Mutual exclusion: in the Lock RPC, the read after a deletion checks only the waiter's own claim",
        Change(
            _SERVER, "if not predecessors:", "if not predecessors or txn_response.header.revision > claim.revision:"
        ),
        "test_waiter_keeps_waiting_when_its_predecessor_gives_up",
    ),
    _handover(
        "lock_rpc_trusts_old_state",
        "A waiter needs a live lease: a node that is catching up grants the lock to a lease that has long ended",
        Change(_SERVER, "serializable=is_recent", "serializable=True"),
        "test_rpc_on_a_lagging_node_fails_if_its_lease_ended_after_the_release",
    ),
)

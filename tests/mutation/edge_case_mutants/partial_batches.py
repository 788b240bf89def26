"""Mutants that apply only a part of a batch, or take a partly applied batch for a whole one."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CONSUL_STATE: Final = "quorate.services.consul.store.state"
_ETCD_STORE: Final = "quorate.services.etcd.store.store"
_GROUP: Final = "quorate.node.replication.group"
_MOVER: Final = "quorate.services.objects.resharding.mover"
_MULTI: Final = "quorate.services.zookeeper.store.multi"
_RESOLUTION: Final = "quorate.services.objects.transactions.resolution"
_STATE: Final = "quorate.services.objects.store.state"

_COMMITMENT_TESTS: Final = "tests/components/services/objects/transactions/test_atomic_commitment.py"
_CONSUL_TESTS: Final = "tests/components/services/consul/test_partial_permissions.py"
_ENTRY_TESTS: Final = "tests/components/node/replication/test_partial_entries.py"
_ETCD_TESTS: Final = "tests/components/services/etcd/auth/test_partial_permissions.py"
_MOVE_TESTS: Final = "tests/components/services/objects/resharding/test_target_outage.py"
_STORE_TESTS: Final = "tests/components/services/objects/test_late_commands.py"
_ZOOKEEPER_TESTS: Final = "tests/components/services/zookeeper/server/test_partial_permissions.py"

MUTANTS: Final = (
    Mutant(
        "partly_resolved_batch_confirmed",
        "Atomicity: a participant confirms a batch of outcomes of which it has logged only some",
        (Change(_RESOLUTION, "if all(applied)", "if any(applied)"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "batch_checks_first_request",
        "Exactly once: only the first request of a commit is checked for a cached result",
        (Change(_STATE, "for key, result in commit.results:", "for key, result in commit.results[:1]:"),),
        check=f"{_STORE_TESTS}::test_commit_with_one_refused_item_has_no_effect",
    ),
    Mutant(
        "unknown_part_counts_as_adopted",
        "A slot move loses nothing: the source continues after a part whose outcome is unknown",
        (
            Change(
                _MOVER,
                "if isinstance(outcome.result, int):",
                "if isinstance(outcome.result, int) or not (outcome.result or outcome.rejection):",
            ),
        ),
        check=f"{_MOVE_TESTS}::test_move_outlasts_an_outage",
    ),
    Mutant(
        "partial_entry_counts_as_applied",
        "An entry is applied as a whole: the applied index advances as soon as an entry has started",
        (
            Change(
                _GROUP,
                "        large_origins: list[NodeId] = []\n",
                "        large_origins: list[NodeId] = []\n        self.applied_index = entry.index\n",
            ),
        ),
        check=f"{_ENTRY_TESTS}::test_partly_applied_entry_is_never_taken_for_a_whole_one",
    ),
    Mutant(
        "abandoned_entry_forgets_waiters",
        "An entry is applied as a whole: the waiters of its remaining commands get no outcome when the group stops",
        (Change(_GROUP, "waiters[start:end], waiters[end:]", "waiters[start:end], ()"),),
        check=f"{_ENTRY_TESTS}::test_partly_applied_entry_is_never_taken_for_a_whole_one",
    ),
    Mutant(
        "denied_put_overtakes_its_batch",
        "Clients get their own results: a denied put is answered before the puts ahead of it",
        (
            Change(
                _ETCD_STORE,
                "            if puts:\n                results",
                "            if puts and kind != command.PUT:\n                results",
            ),
        ),
        check=f"{_ETCD_TESTS}::test_denied_put_does_not_affect_the_rest_of_its_batch",
    ),
    Mutant(
        "consul_rollback_in_forward_order",
        "Atomicity: a key that a failed transaction wrote twice keeps the first write",
        (Change(_CONSUL_STATE, "undo_log.pop()", "undo_log.pop(0)"),),
        check=f"{_CONSUL_TESTS}::test_transaction_with_one_denied_or_failed_operation_has_no_effect",
    ),
    Mutant(
        "denied_multi_keeps_its_writes",
        "Atomicity: a multi is not rolled back if it fails for lack of a permission",
        (
            Change(
                _MULTI,
                "yield from _roll_back(tree)",
                "yield from () if error == ErrorCode.NO_AUTH else _roll_back(tree)",
            ),
        ),
        check=f"{_ZOOKEEPER_TESTS}::test_write_needs_its_permission_on_each_znode_and_a_denied_multi_has_no_effect",
    ),
)

"""Mutants that act on a message or command of a superseded term, attempt or slot move."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_DISCOVERY: Final = "quorate.consensus.zab.discovery"
_EXPIRY: Final = "quorate.services.common.expiry"
_FORWARDER: Final = "quorate.services.objects.routing.leader_forwarder"
_PAXOS: Final = "quorate.consensus.paxos.replica"
_RAFT: Final = "quorate.consensus.raft.replica"
_READ_INDEX: Final = "quorate.consensus.common.read_index"
_SHARD_CLIENT: Final = "quorate.services.objects.routing.shard_client"
_SLOT_MOVES: Final = "quorate.services.objects.store.slot_moves"
_TASK_COMMANDS: Final = "quorate.services.objects.store.task_commands"
_STORE: Final = "quorate.services.objects.store.store"
_TWO_PHASE: Final = "quorate.services.objects.store.two_phase"
_ZAB: Final = "quorate.consensus.zab.replica"
_ZOOKEEPER_SESSIONS: Final = "quorate.services.zookeeper.server.session_manager"
_ZOOKEEPER_STORE: Final = "quorate.services.zookeeper.store.store"

_CONSENSUS_TESTS: Final = "tests/components/consensus/test_late_messages.py"
_EXPIRY_TESTS: Final = "tests/components/services/common/test_expiry.py"
_ROUTING_TESTS: Final = "tests/components/services/objects/routing/test_late_responses.py"
_SESSION_TESTS: Final = "tests/components/services/zookeeper/server/test_sessions.py"
_STORE_TESTS: Final = "tests/components/services/objects/test_late_commands.py"

MUTANTS: Final = (
    Mutant(
        "stale_timeout_now_starts_election",
        "Earlier terms are ignored: a former leader's transfer starts an election",
        (
            Change(
                _RAFT,
                "if message.term != state.term:",
                "if message.term != state.term and not isinstance(message, TimeoutNow):",
            ),
        ),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[raft]",
    ),
    Mutant(
        "stale_snapshot_installed",
        "Earlier terms are ignored: a follower installs a former leader's snapshot",
        (Change(_RAFT, "if term < self._state.term:", "if False:"),),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[raft]",
    ),
    Mutant(
        "paxos_stale_promise_counted",
        "Earlier ballots are ignored: a promise for an earlier ballot elects a candidate",
        (
            Change(
                _PAXOS,
                "if message.ballot != state.promised:",
                "if message.ballot != state.promised and not isinstance(message, Promise):",
            ),
        ),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[paxos]",
    ),
    Mutant(
        "paxos_stale_accepted_counted",
        "Earlier ballots are ignored: an acceptance under an earlier ballot counts toward a quorum",
        (
            Change(
                _PAXOS,
                "if message.ballot != state.promised:",
                "if message.ballot != state.promised and not isinstance(message, Accepted):",
            ),
        ),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[paxos]",
    ),
    Mutant(
        "zab_stale_ack_counted",
        "Earlier epochs are ignored: an acknowledgment of an earlier epoch counts toward a quorum",
        (Change(_ZAB, " or message.epoch != self._state.accepted_epoch:", ":"),),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[zab]",
    ),
    Mutant(
        "zab_stale_ack_epoch_counted",
        "Earlier epochs are ignored: the acceptance of an earlier epoch completes discovery",
        (Change(_DISCOVERY, "message.epoch != self.epoch or ", ""),),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[zab]",
    ),
    Mutant(
        "zab_stale_read_index_accepted",
        "Earlier epochs are ignored: a follower accepts a former leader's read index",
        (
            Change(
                _ZAB,
                "message.epoch == self._state.accepted_epoch and isinstance(self._role, Follower)",
                "isinstance(self._role, Follower)",
            ),
        ),
        check=f"{_CONSENSUS_TESTS}::test_messages_of_earlier_terms_change_nothing[zab]",
    ),
    Mutant(
        "read_index_response_completes_any_read",
        "Linearizable reads: a duplicate response completes a later read",
        (Change(_READ_INDEX, "self._expiry_ms.pop(read_id, None) is not None", "bool(self._expiry_ms)"),),
        check=f"{_CONSENSUS_TESTS}::test_duplicates_confirm_no_new_read_and_commit_no_new_entry",
    ),
    Mutant(
        "late_read_index_starts_expiry",
        "Only a current leader expires sessions: the read index of an earlier term starts the timers",
        (Change(_EXPIRY, "is_confirmed and term == self._leader_term", "is_confirmed"),),
        check=f"{_EXPIRY_TESTS}::test_read_index_of_an_earlier_term_starts_no_tracking",
    ),
    Mutant(
        "late_refusal_ends_next_attempt",
        "Definite errors: the refusal of an earlier attempt counts for the current one",
        (Change(_FORWARDER, "attempt != pending.attempts or ", ""),),
        check=f"{_ROUTING_TESTS}::test_call_with_an_unanswered_attempt_has_an_unknown_outcome",
    ),
    Mutant(
        "late_refusal_repeats_prepare",
        "At most once: a former leader's refusal resends a request that the new leader has received",
        (Change(_SHARD_CLIENT, "elif sender != pending.node:", "elif False:"),),
        check=f"{_ROUTING_TESTS}::test_late_responses_neither_complete_nor_repeat_a_request_that_must_run_once",
    ),
    Mutant(
        "abort_record_expires_at_deadline",
        "An abort is final: its record expires while a late commit is still accepted",
        (Change(_TWO_PHASE, "time_prefix(clock_ms), limit)", "time_prefix(clock_ms + 1), limit)"),),
        check=f"{_STORE_TESTS}::test_first_outcome_of_an_attempt_is_final",
    ),
    Mutant(
        "late_forget_removes_abort",
        "An abort is final: `Forget` removes the record that rejects a late commit",
        (Change(_STORE, "if decision and decision.is_committed and", "if decision and"),),
        check=f"{_STORE_TESTS}::test_first_outcome_of_an_attempt_is_final",
    ),
    Mutant(
        "late_resolve_ends_next_attempt",
        "Atomicity: the outcome of an earlier attempt resolves the one that is prepared now",
        (
            Change(
                _STORE,
                "self.prepared.pop(attempt_id)",
                "self.prepared.pop(next((each.id for each in self.prepared), attempt_id))",
            ),
        ),
        check=f"{_STORE_TESTS}::test_late_outcome_leaves_the_next_attempt_prepared",
    ),
    Mutant(
        "late_failure_ends_next_attempt",
        "One attempt at a time: the failure of an earlier attempt ends the running one",
        (
            Change(
                _TASK_COMMANDS,
                "if task.attempt_id != command.attempt_id:\n        return",
                "if bool(task.attempt_id) != bool(command.attempt_id):\n        return",
            ),
        ),
        check=f"{_STORE_TESTS}::test_superseded_attempt_cannot_change_its_task",
    ),
    Mutant(
        "late_renewal_restarts_attempt",
        "One attempt at a time: a late lease renewal starts an attempt that has ended",
        (Change(_TASK_COMMANDS, " and store.tasks.revision_of(key) == command.revision", ""),),
        check=f"{_STORE_TESTS}::test_superseded_attempt_cannot_change_its_task",
    ),
    Mutant(
        "late_release_of_cancelled_move",
        "One owner: a move's version can be used twice",
        (Change(_SLOT_MOVES, "if move.version <= max(", "if move.version < max("),),
        check=f"{_STORE_TESTS}::test_commands_of_finished_moves_change_nothing",
    ),
    Mutant(
        "late_purge_deletes_returned_slots",
        "One owner: the purge of an earlier move applies to the current one",
        (
            Change(
                _SLOT_MOVES,
                "_purge(store, command) if move == ownership.released",
                "_purge(store, command) if ownership.released",
            ),
        ),
        check=f"{_STORE_TESTS}::test_commands_of_finished_moves_change_nothing",
    ),
    Mutant(
        "late_attach_takes_session",
        "A session stays on its newest connection: the attach of an abandoned connection applies later",
        (Change(_ZOOKEEPER_STORE, "return error_result(ErrorCode.SESSION_MOVED, zxid)", "pass"),),
        check=f"{_SESSION_TESTS}::test_delayed_attach_does_not_take_the_session_from_a_later_connection",
    ),
    Mutant(
        "outdated_attach_not_repeated",
        "A session stays on its newest connection: the attach of an abandoned connection makes the next one fail",
        (Change(_ZOOKEEPER_SESSIONS, "if error == ErrorCode.SESSION_MOVED and", "if False and"),),
        check=f"{_SESSION_TESTS}::test_attach_is_repeated_if_the_node_had_an_outdated_epoch",
    ),
)

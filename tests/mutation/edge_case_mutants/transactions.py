"""Mutants of the production coordinator and participant, including those that give up during a long outage."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_COORDINATOR: Final = "quorate.services.objects.transactions.coordinator"
_MOVER: Final = "quorate.services.objects.resharding.mover"
_PARTICIPANT: Final = "quorate.services.objects.transactions.participant"
_RESOLUTION: Final = "quorate.services.objects.transactions.resolution"
_TWO_PHASE: Final = "quorate.services.objects.store.two_phase"

_COMMITMENT_TESTS: Final = "tests/components/services/objects/transactions/test_atomic_commitment.py"
_MOVE_TESTS: Final = "tests/components/services/objects/resharding/test_target_outage.py"

MUTANTS: Final = (
    Mutant(
        "coordinator_ignores_refusal",
        "Atomicity: the coordinator commits although a participant has refused its part",
        (Change(_COORDINATOR, "await self._raise_if_refused(shard, vote.refusal)", "pass"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "coordinator_commits_after_prepare_timeout",
        "Atomicity: a participant that does not vote in time counts as prepared",
        (
            Change(
                _COORDINATOR,
                "except TimeoutError:\n            raise AttemptFailed from None",
                "except TimeoutError:\n            pass",
            ),
        ),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "coordinator_aborts_unknown_outcome",
        "Atomicity: the participants are told to abort although the primary may have committed",
        (Change(_COORDINATOR, "is_committed = None  #", "pass  #"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "coordinator_commits_rejected_decision",
        "Atomicity: a decision that never entered the log counts as a commit",
        (
            Change(
                _COORDINATOR, "is_committed = isinstance(result, int)", "is_committed = not isinstance(result, Aborted)"
            ),
        ),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "coordinator_resends_prepare",
        "Atomicity: a participant can log the same `Prepare` twice",
        (Change(_COORDINATOR, "lock_id, purpose), resend=False)", "lock_id, purpose))"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "participant_votes_on_unknown_outcome",
        "Atomicity: a participant votes yes although its `Prepare` may be lost",
        (Change(_PARTICIPANT, "if isinstance(result, int):", "if result is None or isinstance(result, int):"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "decision_forgotten_after_first_participant",
        "Atomicity: the primary forgets a commit once one participant has resolved it",
        (Change(_RESOLUTION, "if not waiting:", "if True:"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "decision_forgotten_after_timeout",
        "Atomicity: a participant that is down counts as having resolved the commit",
        (Change(_RESOLUTION, "self._stop_tracking(commits)\n            return", "pass"),),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "commit_decision_expires",
        "Atomicity: after a long outage of a participant, the primary has dropped the commit like an abort",
        (
            Change(
                _TWO_PHASE,
                '        for key in self._aborted.take(b"", time_prefix(clock_ms), limit):',
                """        for old in self.committed(limit):
            if old.attempt.deadline_ms + 3_600_000 < clock_ms:
                self.remove(old.attempt.id)
        for key in self._aborted.take(b"", time_prefix(clock_ms), limit):""",
            ),
        ),
        check=f"{_COMMITMENT_TESTS}::test_all_shards_agree_after_a_fault_at_any_step",
    ),
    Mutant(
        "participant_aborts_after_a_day",
        "Atomicity: a participant presumes an abort a day after the attempt's deadline",
        (
            Change(
                _RESOLUTION,
                "is_committed = await self._ask_primary(attempt)",
                """is_recent = self._store.clock_ms < attempt.deadline_ms + 86_400_000
                is_committed = is_recent and await self._ask_primary(attempt)""",
            ),
        ),
        check=f"{_COMMITMENT_TESTS}::test_prepared_participant_never_aborts_alone",
    ),
    Mutant(
        "participant_aborts_while_primary_slot_moves",
        "Atomicity: any refusal by the primary's former shard counts as an abort",
        (Change(_RESOLUTION, "result.reason is AbortReason.ATTEMPT_ABORTED", "result.reason"),),
        check=f"{_COMMITMENT_TESTS}::test_prepared_participant_never_aborts_alone",
    ),
    Mutant(
        "snapshot_loses_prepared_transactions",
        "Atomicity: a participant that restarts from a snapshot has no locks",
        (Change(_TWO_PHASE, "self._lock(_decode_prepare(row[1]))", "pass"),),
        check=f"{_COMMITMENT_TESTS}::test_prepared_participant_never_aborts_alone",
    ),
    Mutant(
        "deposed_participant_validates_reads",
        "Serializability: a participant confirms reads without a read index",
        (Change(_PARTICIPANT, "if not await self._replica.read_index():", "if False:"),),
        check=f"{_COMMITMENT_TESTS}::test_participant_confirms_reads_only_if_all_are_current",
    ),
    Mutant(
        "validation_ignores_write_locks",
        "Serializability: a participant confirms a read that a prepared transaction overwrites",
        (Change(_PARTICIPANT, "expected or store.locks.is_write_locked(key):", "expected:"),),
        check=f"{_COMMITMENT_TESTS}::test_participant_confirms_reads_only_if_all_are_current",
    ),
    Mutant(
        "mover_skips_part_after_timeouts",
        "A slot move loses nothing: the source stops sending a part to a target that stays silent",
        (
            Change(
                _MOVER,
                "self._report(MoveObstacle.NO_LEADER, part.move)",
                """if self._obstacle:
                    return
                self._report(MoveObstacle.NO_LEADER, part.move)""",
            ),
        ),
        check=f"{_MOVE_TESTS}::test_move_outlasts_an_outage",
    ),
)

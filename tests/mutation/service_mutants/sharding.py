"""Mutants of sharded objects: two-phase commit, slot moves, reads and tasks across shards.

The first six are the traps of the design, in order. Each of those also has a direct test.
"""

from __future__ import annotations

from typing import Final

from tests.mutation.campaign import SHARDED_OBJECTS
from tests.mutation.mutant import Change, Check, Mutant

_DIRECTORY: Final = "quorate.services.membership.directory"
_EPOCH: Final = "quorate.node.groups.epoch"
_EXECUTOR: Final = "quorate.services.objects.transactions.executor"
_FORWARDER: Final = "quorate.services.objects.routing.leader_forwarder"
_LISTING: Final = "quorate.services.objects.routing.listing"
_LOCKS: Final = "quorate.services.objects.store.locks"
_MOVER: Final = "quorate.services.objects.resharding.mover"
_READS: Final = "quorate.services.objects.execution.read_only_calls"
_RESOLUTION: Final = "quorate.services.objects.transactions.resolution"
_OWNERSHIP: Final = "quorate.services.objects.store.ownership"
_TASK_TABLE: Final = "quorate.services.objects.store.task_table"
_RETRY_STATE: Final = "quorate.client.objects.retry_state"
_SLOTS: Final = "quorate.objects.protocol.slots"
_STATE: Final = "quorate.services.objects.store.state"
_SLOT_MOVES: Final = "quorate.services.objects.store.slot_moves"
_STORE_RECOVERY: Final = "quorate.services.objects.store.recovery"
_STORE: Final = "quorate.services.objects.store.store"
_TASK_DELIVERY: Final = "quorate.services.objects.tasks.task_delivery"
_RECOVERY_TESTS: Final = "tests/components/node/sharding/test_recovery.py"
_OUTAGE_TESTS: Final = "tests/simulation/faults/test_shard_outages.py"


def _mutant(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, service=SHARDED_OBJECTS, check=check)


MUTANTS: Final = (
    _mutant(
        "purge_keeps_index_entries",
        "An index equals a full scan: the source of a slot move deletes the objects, but not their entries",
        Change(_SLOT_MOVES, "< end:\n            store.reindex(key, None)", "< end:"),
        check="indexes",
    ),
    _mutant(
        "returning_shard_replica_votes_as_before",
        "Election Safety: a replica that returns to a node without its log votes under the name of its first stay",
        Change(_DIRECTORY, 'f"{incarnation}/{replica_id}" if replica_id else incarnation', "incarnation"),
        check=("durability", "durable quorum", "term monotonicity"),
    ),
    _mutant(
        "read_past_write_lock",
        "Strict serializability: a participant serves the old value after the primary has committed",
        Change(_READS, "elif store.locks.is_write_locked(key) and", "elif False and"),
        check=("strong read", "session read", "bounded read", "read staleness", "strict serializability"),
    ),
    _mutant(
        "results_stay_behind",
        "Exactly once: cached results do not move with their slot, so the new owner repeats a retried request",
        Change(_SLOT_MOVES, "for key, revision, data in part.results:", "for key, revision, data in ():"),
        check=("rejected requests", "exactly once"),
    ),
    _mutant(
        "primary_depends_on_node",
        "Exactly once: each node chooses its own primary for a transaction, so a retry commits through another one",
        Change(
            _FORWARDER,
            "        return FIRST_SHARD if self._locator.is_all_local",
            """        if not self._locator.is_all_local and not target.type_name:
            return self._locator.owner(key_slot(f"{call.request_id}/{self._host.node_id}"))
        return FIRST_SHARD if self._locator.is_all_local""",
        ),
        Change(
            _EXECUTOR,
            "        coordinator = self._create_coordinator()\n",
            """        if task is None and not self._store.ownership.owns(slot) and self._store.ownership.slot_count:
            slot = self._store.ownership.ranges()[0][0]
        coordinator = self._create_coordinator()
""",
        ),
        check="exactly once",
    ),
    _mutant(
        "commit_after_abort",
        "Atomicity: the primary applies a delayed commit although it has told a participant to abort",
        Change(_STORE, "(decision is not None or self.clock_ms > attempt.deadline_ms)", "False"),
        check="atomic commitment",
    ),
    _mutant(
        "prepare_locks_only_writes",
        "Serializability: prepared reads are not locked, which allows write skew between opposite primaries",
        Change(_LOCKS, "            if self.is_locked(key):\n", "            if self.is_write_locked(key):\n"),
        check="strict serializability",
    ),
    _mutant(
        "commit_reads_past_write_lock",
        "Serializability: a commit may read an object that a prepared transaction writes",
        Change(_LOCKS, "            if key in self._write_locked:\n                return key\n", "            pass\n"),
        check="strict serializability",
    ),
    _mutant(
        "remote_reads_not_validated",
        "Serializability: a read-only transaction returns states of other shards from different moments",
        Change(_EXECUTOR, "            if not attempt.remote_reads:\n", "            if True:\n"),
        check="strict serializability",
    ),
    _mutant(
        "participant_aborts_alone",
        "Atomicity: a participant in doubt aborts without asking the primary",
        Change(_RESOLUTION, "is_committed = await self._ask_primary(attempt)", "is_committed = False"),
        check="atomic commitment",
    ),
    _mutant(
        "participant_aborts_after_long_outage",
        "Atomicity: a prepared participant aborts alone once its primary has been unreachable for a minute",
        Change(
            _RESOLUTION,
            "is_committed = await self._ask_primary(attempt)",
            """waited_ms = self._next_scan_ms - self._prepared_since_ms.get(attempt.id, self._next_scan_ms)
                is_committed = waited_ms < 60_000 and await self._ask_primary(attempt)""",
        ),
        check=f"{_OUTAGE_TESTS}::test_participant_keeps_its_part_while_the_primary_is_down",
    ),
    _mutant(
        "source_gives_up_after_long_outage",
        "No lost updates: the source of a move purges rows that it has failed to deliver for a minute",
        Change(
            _MOVER,
            "_row_count(part))\n        while True:",
            """_row_count(part))
        deadline_ms = self._host.now_ms() + 60_000
        while self._host.now_ms() < deadline_ms:""",
        ),
        check=f"{_OUTAGE_TESTS}::test_source_keeps_released_rows_while_the_target_is_down",
    ),
    _mutant(
        "participant_never_asks",
        "Liveness: a participant whose coordinator has failed keeps its locks forever",
        Change(_RESOLUTION, "if is_overdue and attempt.id not in self._recovering:", "if False:"),
        check="liveness",
    ),
    _mutant(
        "decision_forgotten_early",
        "Atomicity: the primary forgets a commit before its participants have resolved it",
        Change(
            _RESOLUTION,
            "            self._unresolved[attempt_id] = dict.fromkeys(participants)\n",
            """            self._unresolved[attempt_id] = dict.fromkeys(participants)
            self._replica.spawn(self._replica.submit(_encode(Forget((attempt_id,)))))
""",
        ),
        check="atomic commitment",
    ),
    _mutant(
        "release_keeps_slots",
        "One owner: the source keeps serving the slots that it has released",
        Change(_OWNERSHIP, "self.set_state(move.start, move.end, SlotState.NOT_OWNED)", "pass"),
        check="slot ownership",
    ),
    _mutant(
        "release_ignores_locks",
        "Atomicity: slots move while a prepared transaction holds locks in them, so its writes are lost",
        Change(_SLOT_MOVES, "if store.prepared.touches(move.start, move.end):", "if False:"),
        check="slot ownership",
    ),
    _mutant(
        "commit_ignores_ownership",
        "No lost updates: a shard applies a commit to an object whose slot has moved",
        Change(
            _STATE,
            "                if not ownership.owns(slot):\n",
            "                if False:\n",
        ),
        check=("responses", "read staleness", "stored state"),
    ),
    _mutant(
        "tasks_stay_behind",
        "Tasks run: scheduled tasks do not move with their slot",
        Change(_SLOT_MOVES, "store.tasks.adopt(part.tasks)", "pass"),
        check=("dead letters", "tasks"),
    ),
    _mutant(
        "adopt_keeps_lower_revision",
        "Revisions increase: the target continues below the revisions of the objects that it has adopted",
        Change(_SLOT_MOVES, "store.revision = max(store.revision, source.revision)", "pass"),
        check=("watch order", "revision order"),
    ),
    _mutant(
        "purge_keeps_objects",
        "A move frees storage: the source keeps the objects of released slots",
        Change(_SLOT_MOVES, "for key in command.objects:", "for key in ():"),
        check="liveness",
    ),
    _mutant(
        "read_ignores_ownership",
        "Strict serializability: a shard serves reads of a slot that it does not own",
        Change(_READS, "elif not store.ownership.owns_all and not", "elif False and not"),
        check=("watch order", "stale watch", "session read", "strict serializability"),
    ),
    _mutant(
        "listing_skips_moving_slots",
        "A listing is complete: each shard is asked only once, although slots may be between two shards",
        Change(_LISTING, "while 1 in is_missing:", "while not attempt:"),
        check="listing",
    ),
    _mutant(
        "deletion_keeps_named_task",
        "Cancelled tasks never run: a task on another shard than its object does not check for the object's deletion",
        Change(_TASK_DELIVERY, "if task.role is TaskRole.MARKED:", "if False:"),
        check="cancelled tasks",
    ),
    _mutant(
        "recovered_shard_reuses_revisions",
        "Revisions: a recovered shard continues from its survivor's revision, which the lost nodes had passed",
        Change(
            _STORE_RECOVERY, "prepare_restore(store, max(first_index - store.revision, 1))", "prepare_restore(store, 0)"
        ),
        check="shard recovery",
    ),
    _mutant(
        "recovery_ignores_survivors_log",
        "Shard recovery: the new epoch starts from the survivor's snapshot, without the entries that follow it",
        Change(_EPOCH, "for entry in _usable_entries(log, protocol):", "for entry in ():"),
        check=f"{_RECOVERY_TESTS}::test_most_up_to_date_survivor_is_chosen_and_every_survivor_must_respond",
    ),
    _mutant(
        "recovered_shard_accepts_old_tokens",
        "Session reads: a recovered shard serves a session that may have seen lost writes",
        Change(_READS, "elif store.recovery.min_session_era and (lost", "elif False and (lost"),
        check="shard recovery",
    ),
    _mutant(
        "slot_move_drops_dead_letters",
        "Dead letters are kept: a slot moves with its pending tasks only",
        Change(
            _TASK_TABLE,
            "if (task := self.find(key)) is None and (task",
            "if (task := self.get_pending(key)) is None and (task",
        ),
        check=("dead letters", "callbacks"),
    ),
    _mutant(
        "rejected_retry_denies_commit",
        "Definite errors: the client reports the rejection of a retry, although an earlier attempt has committed",
        Change(_RETRY_STATE, "return NextStep.RETRY if self.is_in_doubt else NextStep.RAISE", "return NextStep.RAISE"),
        check="rejected requests",
    ),
    _mutant(
        "watch_stays_on_former_shard",
        "Watches deliver the final state: a shard releases a slot without telling the nodes that watch its objects",
        Change(_SLOT_MOVES, "store.recent_writes.reset()  # Watches must follow", "pass  # Watches must follow"),
        check="stale watch",
    ),
    _mutant(
        "primary_changes_in_doubt",
        "Exactly once: the client chooses a new id and primary, although an earlier attempt may have committed",
        Change(_RETRY_STATE, "self._is_transaction and not self.is_in_doubt", "self._is_transaction"),
        check="exactly once",
    ),
    _mutant(
        "primary_depends_on_member_order",
        "Exactly once: the first hash tag is the primary, so a retry with reordered JSON members commits elsewhere",
        Change(_SLOTS, "return key_slot(min(tags))", "return key_slot(tags[0])"),
        check="exactly once",
    ),
)

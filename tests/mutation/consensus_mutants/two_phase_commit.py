"""Mutants of two-phase commit, which the simulation in `tests.support.two_phase_commit.shop` must find."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_BASE: Final = "quorate.lab.textbook.two_phase_commit.effects_builder"
_COORDINATOR: Final = "quorate.lab.textbook.two_phase_commit.coordinator"
_PARTICIPANT: Final = "quorate.lab.textbook.two_phase_commit.participant"
_STATES: Final = "quorate.lab.textbook.two_phase_commit.states"


def _send_before_durable(messages: str) -> Change:
    before = "if required_ticket <= self._persisted_ticket:"
    return Change(_BASE, before, f"{before[:-1]} or type(message).__name__ in {messages!r}.split():")


_ALLOW_RELEASE_WITHOUT_LOCKS: Final = Change(
    _PARTICIPANT, "for key in self._keys_by_owner.pop(owner):", "for key in self._keys_by_owner.pop(owner, ()):"
)


def _shop(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "shop", "two_phase_commit", check=check)


MUTANTS: Final = (
    _shop(
        "announce_before_the_decision_is_durable",
        "Decisions are final: the coordinator announces a commit, loses it in a crash and presumes abort",
        _send_before_durable("Decision Outcome"),
        check="agreement",
    ),
    _shop(
        "vote_before_prepare_is_durable",
        "A yes vote survives crashes: a participant votes before its prepared writes are durable",
        _send_before_durable("Vote"),
        check="termination",
    ),
    _shop(
        "acknowledge_before_durable",
        "A commit is kept until all have it: a participant acknowledges, loses it and is then told to abort",
        _send_before_durable("Acknowledgement"),
        check="agreement",
    ),
    _shop(
        "forget_votes_at_restart",
        "A yes vote survives crashes: a restarted participant discards its prepared transactions",
        Change(
            _PARTICIPANT,
            "self._effects = EffectsBuilder(state)\n",
            """state.prepared = {}
        self._effects = EffectsBuilder(state)
""",
        ),
        check="agreement",
    ),
    _shop(
        "forget_locks_at_restart",
        "Serializability: a restarted participant does not reacquire the locks of prepared transactions",
        Change(
            _PARTICIPANT,
            """            conflict = self.locks.acquire(transaction, prepared.reads, prepared.writes)
            assert conflict is None, f"{transaction} conflicts with another prepared transaction on {conflict}"
""",
            "",
        ),
        _ALLOW_RELEASE_WITHOUT_LOCKS,
        check="serializability",
    ),
    _shop(
        "commit_on_a_missing_vote",
        "A commit needs a yes from every participant: the coordinator commits with one vote missing",
        Change(
            _COORDINATOR,
            "if len(voting.results) == len(voting.operations):",
            "if len(voting.results) >= len(voting.operations) - 1:",
        ),
        Change(
            _COORDINATOR, "        assert voting.results.keys() == voting.operations.keys(), (number, voting)\n", ""
        ),
        Change(
            _COORDINATOR,
            "results = {participant: voting.results[participant] for participant in voting.participants}",
            "results = dict(voting.results)",
        ),
        check="agreement",
    ),
    _shop(
        "count_duplicate_votes",
        "A commit needs a yes from every participant: a duplicate vote counts for another participant",
        Change(
            _COORDINATOR,
            "voting.results[sender] = vote.result",
            'voting.results[sender if sender not in voting.results else sender + str(len(voting.results))] = b""',
        ),
        Change(
            _COORDINATOR, "        assert voting.results.keys() == voting.operations.keys(), (number, voting)\n", ""
        ),
        Change(
            _COORDINATOR,
            "results = {participant: voting.results[participant] for participant in voting.participants}",
            "results = {}",
        ),
        check="termination",
    ),
    _shop(
        "release_locks_between_the_phases",
        "Serializability: locks are released after Prepare, so others read values about to be overwritten",
        Change(
            _PARTICIPANT,
            """self._effects.save(transaction, record)
        self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
""",
            """self._effects.save(transaction, record)
        self.locks.release(transaction)
        self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
""",
        ),
        Change(
            _PARTICIPANT,
            """            conflict = self.locks.acquire(transaction, prepared.reads, prepared.writes)
            assert conflict is None, f"{transaction} conflicts with another prepared transaction on {conflict}"
""",
            "",
        ),
        _ALLOW_RELEASE_WITHOUT_LOCKS,
        check="serializability",
    ),
    _shop(
        "reads_take_no_locks",
        "Serializability: reads take no locks, so the values can change before the decision",
        Change(
            _PARTICIPANT,
            "conflict = self.locks.acquire(transaction, plan.reads, plan.writes)",
            "conflict = self.locks.acquire(transaction, (), plan.writes)",
        ),
        Change(
            _PARTICIPANT,
            "conflict = self.locks.acquire(transaction, prepared.reads, prepared.writes)",
            "conflict = self.locks.acquire(transaction, (), prepared.writes)",
        ),
        check="serializability",
    ),
    _shop(
        "readers_release_locks_early",
        "Serializability: a read-only participant releases its locks early and sees partial transactions",
        Change(
            _PARTICIPANT,
            """self._effects.save(transaction, record)
        self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
""",
            """self._effects.save(transaction, record)
        if not plan.writes:
            self.locks.release(transaction)
        self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
""",
        ),
        Change(
            _PARTICIPANT,
            "conflict = self.locks.acquire(transaction, prepared.reads, prepared.writes)",
            "conflict = self.locks.acquire(transaction, prepared.reads if prepared.writes else (), prepared.writes)",
        ),
        _ALLOW_RELEASE_WITHOUT_LOCKS,
        check="serializability",
    ),
    _shop(
        "presume_commit",
        "Presumed abort: the coordinator reports an unknown transaction as committed",
        Change(
            _COORDINATOR,
            "self._effects.send(sender, Decision(self._transaction_id(number), number in self._state.committed))",
            "self._effects.send(sender, Decision(self._transaction_id(number), True))",
        ),
        check="agreement",
    ),
    _shop(
        "decide_alone_in_doubt",
        "A prepared participant never decides alone: it aborts on timeout while the others commit",
        Change(
            _PARTICIPANT,
            """for transaction, due_ms in self._next_inquiry_ms.items():
            if due_ms > self._now_ms:
                continue
""",
            """for transaction, due_ms in list(self._next_inquiry_ms.items()):
            if due_ms > self._now_ms:
                continue
            self._resolve(transaction, False)
            continue
""",
        ),
        check="agreement",
    ),
    _shop(
        "abort_in_doubt_after_ten_seconds",
        "A prepared participant never decides alone: it aborts after waiting for ten seconds",
        Change(
            _PARTICIPANT,
            """for transaction, due_ms in self._next_inquiry_ms.items():
            if due_ms > self._now_ms:
""",
            """for transaction, due_ms in list(self._next_inquiry_ms.items()):
            if due_ms > self._now_ms:
                continue
            if self._now_ms - self.__dict__.setdefault(transaction, self._now_ms) >= 10_000:
                self._resolve(transaction, False)
""",
        ),
        check="agreement",
    ),
    _shop(
        "execute_duplicate_prepare",
        "Atomic, at-most-once execution: a late duplicate Prepare runs as a new transaction",
        Change(
            _PARTICIPANT,
            "if self._state.is_finished(transaction):",
            "if False:",
        ),
        Change(_PARTICIPANT, "committed = self._state.resolved.get(transaction)", "committed = None"),
        check="atomicity",
    ),
    _shop(
        "discard_outcomes_too_early",
        "Atomic, at-most-once execution: outcomes are discarded too early to detect a duplicate Prepare",
        Change(
            _STATES,
            "self.finished_below[coordinator] = finished_below\n",
            """self.resolved = {}
        self.finished_below[coordinator] = finished_below
""",
        ),
        check="agreement",
    ),
    _shop(
        "report_abort_without_recording_it",
        "A participant that reports an abort never votes yes: it answers a peer without recording the abort",
        Change(
            _PARTICIPANT,
            "self._effects.save(transaction, Resolved(self._effects.incarnation, transaction, False))",
            "return self._effects.send(sender, Decision(transaction, False))",
        ),
        check="agreement",
    ),
    _shop(
        "discard_commit_after_first_ack",
        "A commit is kept until all have it: the coordinator discards it after the first acknowledgement",
        Change(_COORDINATOR, "if not pending:", "if pending is not None:"),
        check="agreement",
    ),
    _shop(
        "acknowledge_unknown_commit",
        "A commit is kept until all have it: a participant's deposed leader acknowledges an unknown commit",
        Change(
            _PARTICIPANT,
            "elif decision.committed and (self._state.is_finished(transaction) or self._state.resolved.get(t"
            "ransaction)):",
            "elif decision.committed and True:",
        ),
        check="agreement",
    ),
    _shop(
        "deposed_coordinator_presumes_abort",
        "Decisions are final: a deposed coordinator presumes abort for a transaction its successor committed",
        Change(_COORDINATOR, "if number in self._voting or number >= self.next_number:", "if number in self._voting:"),
        check="agreement",
    ),
    _shop(
        "reuse_transaction_ids_after_restart",
        "Transaction ids are unique: a restarted coordinator reuses ids and counts old votes for them",
        Change(
            _COORDINATOR,
            "self.next_number = self._effects.incarnation << 32",
            "self.next_number = max(state.committed, default=-1) + 1",
        ),
        check="agreement",
    ),
    _shop(
        "accept_records_of_deposed_leader",
        "One leader at a time: a deposed leader commits a transaction that its successor presumed aborted",
        Change(
            _STATES,
            """        elif record.incarnation != self.incarnation:
            return False
""",
            "",
        ),
        check="agreement",
    ),
    _shop(
        "take_over_without_all_records",
        "One leader at a time: a new leader takes over without having seen its predecessor's last record",
        Change(
            _STATES,
            "if record.incarnation != self.incarnation + 1 or record.preceding_records != self.record_count:",
            "if record.incarnation != self.incarnation + 1:",
        ),
        check="error AssertionError",
    ),
    _shop(
        "send_before_term_is_durable",
        "Transaction ids are unique: a leader sends messages before its term is durable, so another reuses it",
        Change(
            _BASE,
            "required_ticket = max(self._start_ticket, self._pending_tickets.get(message.transaction, 0))",
            "required_ticket = self._pending_tickets.get(message.transaction, 0)",
        ),
        check="agreement",
    ),
)

"""Mutants of Multi-Paxos (Paxos Made Simple, sections 2.2, 2.4 and 3) and of the order of a leader's proposals."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_CANDIDATE: Final = "quorate.consensus.paxos.candidate"
_STATE: Final = "quorate.consensus.paxos.state"
_FOLLOWER: Final = "quorate.consensus.paxos.follower"
_LEADER: Final = "quorate.consensus.paxos.leader"
_REPLICA: Final = "quorate.consensus.paxos.replica"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"

_DATA_LOSS_TESTS: Final = "tests/components/consensus/test_lost_data_dir.py"

_SEND: Final = "if self.promise_is_durable() and not (isinstance(message, Accepted) and not self._is_durable(message)):"


def _paxos(name: str, description: str, *changes: Change, service: str = "zookeeper", check: Check) -> Mutant:
    return Mutant(f"paxos_{name}", description, changes, service, "paxos", check=check)


def _send_before_durable(message: str) -> Change:
    return Change(_STATE, _SEND, f"if type(message).__name__ == {message!r} or ({_SEND[3:-1]}):")


MUTANTS: Final = (
    # --- Durability ------------------
    _paxos(
        "forget_promise",
        "Promises are binding: a restarted acceptor forgets its promise and accepts lower ballots",
        Change(_STATE, "self.promised = hard_state.promised", "self.promised = 0"),
        Change(_STATE, "self.max_seen_round = round_of(hard_state.promised)", "self.max_seen_round = 0"),
        check="promise",
    ),
    _paxos(
        "reuse_ballot",
        "Ballots are unique: the saved ballot is one round too low, so a restarted server reuses its last one",
        Change(
            _STATE,
            "return encode_hard_state(self.promised, chosen_index, self._reaccepted)",
            "return encode_hard_state(max(self.promised - 1_000_000_000, 0), chosen_index, self._reaccepted)",
        ),
        check="promise",
    ),
    _paxos(
        "prepare_before_durable",
        "Ballots are unique: a candidate sends Prepare before its ballot is durable",
        _send_before_durable("Prepare"),
        check="durable before sent",
    ),
    _paxos(
        "promise_before_durable",
        "Promises are binding: an acceptor sends Promise before it is durable",
        _send_before_durable("Promise"),
        check="durable before sent",
    ),
    _paxos(
        "accepted_before_durable",
        "Chosen values are durable on a quorum: an acceptor sends Accepted before the values are durable",
        _send_before_durable("Accepted"),
        check="durable before sent",
    ),
    _paxos(
        "leader_counts_itself_before_durable",
        "Chosen values are durable on a quorum: the leader counts itself before its own write is durable",
        Change(
            _BASE_LEADER,
            """self._append(payload)
        for progress in self._progress_by_id.values():
""",
            """self._append(payload)
        self._match_indexes[self.state.node_id] = self.state.log.last_index
        for progress in self._progress_by_id.values():
""",
        ),
        check="durable quorum",
    ),
    _paxos(
        "forget_ballot_of_acceptance",
        "A promise reports the ballot of acceptance: a re-proposed value is reported with its original ballot",
        Change(
            _FOLLOWER,
            "chunk.append(AcceptedValue(entry, state.accepted_ballot(entry)))",
            "chunk.append(AcceptedValue(entry, entry.term))",
        ),
        check="promise",
    ),
    # --- Phase 1 -------------
    _paxos(
        "own_value_preferred",
        "The value with the highest ballot is proposed: a candidate prefers its own value to one in a promise",
        Change(
            _CANDIDATE,
            "if index >= self.first_index and (best is None or ballot > best[0]):",
            "if index >= self.first_index and best is None:",
        ),
        check="state machine safety",
    ),
    _paxos(
        "value_of_lowest_ballot",
        "The value with the highest ballot is proposed: a candidate picks the one with the lowest ballot",
        Change(
            _CANDIDATE,
            "if index >= self.first_index and (best is None or ballot > best[0]):",
            "if index >= self.first_index and (best is None or ballot < best[0]):",
        ),
        check="state machine safety",
    ),
    _paxos(
        "noop_replaces_reported_value",
        "Only empty slots get a no-op: a candidate ignores reported values for the gaps in its own log",
        Change(
            _CANDIDATE,
            "best = self._values.get(index)",
            "best = self._values.get(index) if self.state.log.get(index) else None",
        ),
        check="leader completeness",
    ),
    _paxos(
        "promise_stops_at_gap",
        "A promise reports every accepted value: the report stops at the first empty slot",
        Change(
            _FOLLOWER,
            "first_index, end_index = message.first_index, state.log.last_index",
            "first_index, end_index = message.first_index, state.durable_index",
        ),
        check="promise",
    ),
    _paxos(
        "phase_1_one_short",
        "Phase 1 and phase 2 quorums intersect: phase 1 completes with one promise too few",
        Change(
            _CANDIDATE,
            "return state.quorum_of(latest).phase_1.is_quorum(valid_voters)",
            "return len(valid_voters) >= len(state.voters) // 2",
        ),
        check="election by promises",
    ),
    _paxos(
        "promise_of_wiped_node_counted",
        "Promises are binding: a candidate counts a wiped node that it did not previously know as a voter",
        Change(
            _CANDIDATE,
            "promised = {node: promise.incarnation for node, promise in self.promises.items() if promise.complete}\n",
            """promised = {
            node: promise.incarnation if node in state.incarnations else latest.voter_incarnation(node)
            for node, promise in self.promises.items()
            if promise.complete
        }
""",
        ),
        check=f"{_DATA_LOSS_TESTS}::test_paxos_promise_counts_only_if_it_comes_from_the_voting_incarnation",
    ),
    _paxos(
        "pre_votes_counted_as_promises",
        "Phase 1 needs a quorum of promises: non-binding pre-votes are counted as promises",
        Change(
            _CANDIDATE,
            "if self.pre_vote and (not message.granted or message.ballot == self.ballot):",
            "if not message.granted or message.ballot == self.ballot:",
        ),
        Change(
            _CANDIDATE,
            "promised = {node: promise.incarnation for node, promise in self.promises.items() if promise.complete}",
            "promised = {node: latest.voter_incarnation(node) for node in self._voters_with(granted=True)}",
        ),
        check="election by promises",
    ),
    _paxos(
        "accept_under_lower_ballot",
        "Promises are binding: an acceptor accepts values from an old leader with a lower ballot",
        Change(_REPLICA, "if message.ballot > state.promised:", "if message.ballot > 0:"),
        Change(
            _REPLICA,
            """if self._follow(sender, message.ballot) is not None:
                    self._receive_current_ballot(sender, message)
""",
            """follower = self._follow(sender, message.ballot)
                if isinstance(message, Accept) and follower is not None:
                    follower.receive_accept(message)
""",
        ),
        Change(
            _FOLLOWER,
            "state.send(self.leader, Accepted(state.promised, message.round, first_index, last_index))",
            "state.send(self.leader, Accepted(message.ballot, message.round, first_index, last_index))",
        ),
        check="election safety",
    ),
    # --- Phase 2 -------------
    _paxos(
        "phase_2_one_short",
        "Phase 1 and phase 2 quorums intersect: a value is chosen with one acceptor too few",
        Change(
            _LEADER,
            "chosen_index = state.quorum.phase_2.highest_quorum_value(self._match_indexes)",
            "chosen_index = sorted([self._match_indexes[node] for node in state.voters])[len(state.voters) // 2]",
        ),
        check="durable quorum",
    ),
    _paxos(
        "commit_beyond_agreed",
        "Only chosen values are learned: a follower commits old values not accepted in the leader's ballot",
        Change(
            _STATE,
            "if index > self.contiguous_index:\n",
            """if index > self.contiguous_index:
            self.contiguous_index = max(self.contiguous_index, min(index, self.durable_index))
""",
        ),
        check="state machine safety",
    ),
    _paxos(
        "agreed_under_former_ballot",
        "Only chosen values are learned: a follower keeps its agreed index from the previous ballot",
        Change(
            _STATE,
            """self.contiguous_index = self.commit_index
        self._state_changed = self._promise_changed = True
""",
            "self._state_changed = self._promise_changed = True\n",
        ),
        check="state machine safety",
    ),
    _paxos(
        "gaps_acknowledged",
        "An acceptor acknowledges only accepted slots: acknowledging one slot also covers gaps before it",
        Change(
            _FOLLOWER,
            "first_index = 1 if last_index <= state.contiguous_index else entries[0].index",
            "first_index = 1",
        ),
        check="durable quorum",
    ),
    _paxos(
        "newer_configuration_in_promise_ignored",
        "A candidate needs a quorum of the latest members: it ignores a newer configuration in a promise",
        Change(_CANDIDATE, "latest = self._latest_configuration()", "latest = state.configuration"),
        check=("election by promises", "leader completeness"),
    ),
    # --- Order of a leader's proposals -------------
    _paxos(
        "void_entry_applied",
        "A leader's proposals apply in order: an entry is applied although its predecessor was not chosen",
        Change(
            _STATE,
            "if payload and entry.term != previous_term and not payload.startswith(CONFIG_PREFIX):",
            "if payload and previous_term < 0:",
        ),
        check="state machine safety",
    ),
    _paxos(
        "entry_after_void_entry_applied",
        "A leader's proposals apply in order: an entry is applied although its predecessor is void",
        Change(
            _STATE,
            "previous_term = entry.term",
            "previous_term = self.log.get(entry.index).term",
        ),
        check="state machine safety",
    ),
    # --- Reads -------------
    _paxos(
        "reads_without_round",
        "Linearizable reads: a deposed leader serves stale data because it skips the heartbeat round",
        Change(
            _BASE_LEADER,
            "confirmed_reads = rounds.confirm(state.quorum.phase_2.highest_quorum_value(self._acked_rounds))",
            "confirmed_reads = rounds.confirm(rounds.current)",
        ),
        check="read index",
    ),
    _paxos(
        "reads_before_noop",
        "Linearizable reads: a new leader serves reads at a stale index before its no-op entry is chosen",
        Change(_BASE_LEADER, "return self.state.commit_index >= self.noop_index", "return True"),
        service="etcd",  # most etcd reads use a read index,
        check="read index",
    ),
)

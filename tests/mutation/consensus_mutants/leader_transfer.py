"""Mutants of leadership transfer (Raft thesis, section 3.10).

They also cover the proposals that nodes hold back during a transfer (`node.leaders.transfer`).
"""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_BASE_LEADER: Final = "quorate.consensus.common.base_leader"
_REPLICA: Final = "quorate.consensus.raft.replica"
_PROPOSALS: Final = "quorate.node.replication.proposals"

MUTANTS: Final = (
    Mutant(
        "transfer_to_lagging_node",
        "Leader Completeness: a transfer target is elected although its log lacks committed entries",
        (
            Change(
                _BASE_LEADER,
                "if self._match_indexes.get(target) == self.state.log.last_index:",
                "if target in self._match_indexes:",
            ),
            Change(
                _BASE_LEADER,
                """        if not self._has_caught_up(target):
            return Rejection.NOT_CAUGHT_UP
""",
                "",
            ),
            Change(
                _REPLICA,
                "return (message.last_term, message.last_index) >= (state.log.last_term, state.log.last_index)\n",
                """return message.transfer or (message.last_term, message.last_index) >= (
            state.log.last_term,
            state.log.last_index,
        )
""",
            ),
        ),
        check="leadership transfer",
    ),
    Mutant(
        "transfer_target_campaigns_before_catch_up",
        "Leadership transfer causes no outage: the target campaigns before it has caught up, and loses",
        (
            Change(
                _BASE_LEADER,
                "if self._match_indexes.get(target) == self.state.log.last_index:",
                "if target in self._match_indexes:",
            ),
        ),
        check="leadership transfer",
    ),
    Mutant(
        "held_commands_dropped",
        "Every request gets a response: commands held back during a leadership transfer are dropped",
        (
            Change(
                _PROPOSALS,
                "self._pause = None\n",
                """if self._pause is not None:
            self._pending.clear()
        self._pause = None
""",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "held_commands_proposed_twice",
        "At-most-once execution: commands held back during a transfer stay queued after they are proposed",
        (
            Change(
                _PROPOSALS,
                "self._in_flight[self._sequence] = _InFlightBatch(waiters, weight_bytes, first.term, charges)\n",
                """self._in_flight[self._sequence] = _InFlightBatch(waiters, weight_bytes, first.term, charges)
        if self._held_until:
            pending.appendleft(_Submission(commands, waiters, weight_bytes, first.term, []))
            self._held_until = False
""",
            ),
            Change(
                _PROPOSALS,
                "self._pause = _TransferPause(self._driver.now_ms() + MAX_PAUSE_MS, (sender, request.term))\n",
                """self._pause = _TransferPause(self._driver.now_ms() + MAX_PAUSE_MS, (sender, request.term))
            self._held_until = True
""",
            ),
            Change(
                _PROPOSALS,
                "self._sequence = 0\n",
                """self._sequence = 0
        self._held_until = False
""",
            ),
        ),
        check="node failed",
    ),
)

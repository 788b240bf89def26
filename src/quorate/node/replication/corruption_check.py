"""Voters compare what they hold: a difference would show nowhere else, each being sure of its own data.

The leader of a group names a part of the store and a position, the last of its log.  Every voter sums that part when it
has applied exactly this position, and tells all others, with what it tells them anyway (`wire.Positions`).  None can be
further yet: what the leader adds to its log later, it also sends later, on the same connection.  So nothing is written
for a comparison, and no command costs more for it.

Each node judges for itself.  One that a quorum contradicts gives its data up and is refilled (`Node`).  Where no side
is a quorum, nobody can tell who is right: there is only the alarm.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from zlib import crc32

from quorate.consensus.api.replica import NodeId, Replica
from quorate.node.replication.messages import Checksum, Question
from quorate.services.api import Store

_log = logging.getLogger(__name__)

ANSWER_LIMIT_MS = 10_000
"""Who has not answered by then is left out this time: it is far behind, or a snapshot took it past the position."""


class Comparison:
    """One node's part in comparing the stores of one group."""

    def __init__(
        self,
        node: NodeId,
        incarnation: str,
        group: str,
        replica: Replica,
        store: Store,
        outvoted: Callable[[str], None],
    ) -> None:
        """`group` is its name for people.  `outvoted` is told why, as often as a quorum is found to hold other data."""
        self.compared = 0
        """Parts that this node and others have summed."""
        self._node = node
        self._incarnation = incarnation
        self._group = group
        self._replica = replica
        self._store = store
        self._outvoted = outvoted
        self._question = Question(0, b"", store.format)
        """The last one."""
        self._asked_ms = 0
        self._is_judged = True
        self._heard: dict[NodeId, tuple[str, Checksum]] = {}
        """The last answer of each node, this one included, and its incarnation."""
        self._parts: Iterator[bytes] = iter(())
        """On a leader: what is left of its pass over the store."""
        self._pass_position = -1
        """Where the log ended when that pass began."""
        self._sides: list[Mapping[NodeId, str]] = []
        """The voters that held the same when last there was a difference, with their incarnations; most come first."""

    # --- questions and answers ---------------------------------------------------------------

    def tick(self, now_ms: int, connected: Collection[NodeId], leads: bool) -> Question | None:
        """Judge the answers once they are there.  On the leader: what to ask next, if it is time."""
        if self._is_judged:
            return self._next_question() if leads else None
        voters, answers = self._replica.configuration().voters, self._answers()
        is_awaited = any(node in voters and node not in answers for node in connected)
        if not is_awaited or now_ms - self._asked_ms >= ANSWER_LIMIT_MS:
            self._judge()
        # The next question, if any, follows with the next tick: by then the others have judged too.
        return None

    def _next_question(self) -> Question | None:
        if len(self._replica.configuration().voters) < 2:
            return None
        last_position = self._replica.status().last_position
        part = next(self._parts, None)
        if part is None and last_position != self._pass_position:
            self._parts, self._pass_position = self._store.parts(), last_position
            part = next(self._parts, None)
        return None if part is None else Question(last_position, part, self._store.format)

    def ask(self, question: Question, now_ms: int) -> None:
        """`answer` is to follow when exactly the question's position is applied."""
        if not self._is_judged:
            self._judge()
        self._question, self._asked_ms, self._is_judged = question, now_ms, False

    def answer(self) -> None:
        question = self._question
        if question.format == self._store.format:
            checksum = Checksum(question.position, crc32(question.part), self._store.checksum(question.part))
            self.hear(self._node, self._incarnation, checksum)

    def checksum(self) -> Checksum | None:
        """This node's last answer."""
        return self._heard[self._node][1] if self._node in self._heard else None

    def hear(self, node: NodeId, incarnation: str, checksum: Checksum) -> None:
        self._heard[node] = incarnation, checksum

    def forget(self, node: NodeId) -> None:
        """It is not connected any more: nobody should give data up on the word of a node that may be lost itself."""
        self._heard.pop(node, None)

    def _answers(self) -> dict[NodeId, int]:
        """To the last question, of those who vote with the folder that they answered with."""
        voters = self._replica.configuration().voters
        asked = self._question.position, crc32(self._question.part)
        return {
            node: checksum.value
            for node, (incarnation, checksum) in sorted(self._heard.items())
            if (checksum.position, checksum.part) == asked and voters.get(node) == incarnation
        }

    # --- judgement ---------------------------------------------------------------------------

    def _judge(self) -> None:
        self._is_judged = True
        answers = self._answers()
        if self._node not in answers or len(answers) < 2:
            return
        self.compared += 1
        by_value: dict[int, dict[NodeId, str]] = {}
        for node, value in answers.items():
            by_value.setdefault(value, {})[node] = self._heard[node][0]
        if len(by_value) == 1:
            return
        sides = sorted(by_value.values(), key=len, reverse=True)
        told = " against ".join(str([*side]) for side in sides)
        text = f"{self._group}: at position {self._question.position} voters hold different data, {told}"
        if sides != self._sides:
            self._sides = [*sides]
            _log.error("%s (docs/operations.md)", text)
        if self._node not in sides[0] and self._replica.configuration().quorum().is_quorum(sides[0]):
            self._outvoted(text)

    def differing(self) -> list[NodeId]:
        """Voters that hold other data than most do; all of them where there are not most on one side.

        They are named until they have been refilled or removed.
        """
        voters = self._replica.configuration().voters
        present = [[node for node in side if voters.get(node) == side[node]] for side in self._sides]
        sides = sorted(filter(None, present), key=len, reverse=True)
        if len(sides) < 2:
            return []
        is_tie = len(sides[0]) == len(sides[1])
        return sorted(chain.from_iterable(sides if is_tie else sides[1:]))

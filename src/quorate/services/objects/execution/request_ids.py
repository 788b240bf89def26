"""Ids for requests whose clients have given them none."""

from __future__ import annotations

import json
from typing import Final

from quorate.services.api import Group
from quorate.services.objects.execution.result import Outcome
from quorate.services.objects.store.commands import key_of_born
from quorate.services.objects.store.store import Store


class RequestIds:
    """Of one node."""

    def __init__(self, store: Store, group: Group) -> None:
        self._store: Final = store
        self._group: Final = group
        self._name = f"{group.random.randrange(0, 1 << 40):010x}"
        """In all ids of this process, and in nobody else's of the same millisecond."""
        self._made = 0
        self._ahead_ms = 0
        """How much more the cluster's time is than this node's clock, as far as that is known."""

    def make(self) -> tuple[str, bytes]:
        """With its `commands.answer_key`."""
        self._made += 1
        born_ms = self._store.timely_ms(self._group.wall_ms() + self._ahead_ms)
        request = f"{born_ms:013}-{self._name}{self._made}"
        return request, key_of_born(born_ms, request)

    def was_behind(self, outcome: Outcome) -> bool:
        """The request was not run, for this node's clock is wrong: the next id will do."""
        if outcome.problem is None or outcome.problem.code != "too_old":
            return False
        self._ahead_ms = json.loads(outcome.problem.details)["now_ms"] - self._group.wall_ms()
        return True

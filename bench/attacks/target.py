"""The node that is attacked, and a count of what it answers."""

from __future__ import annotations

import json
import os
from collections import Counter

from harness.cluster import ADMIN_DISTANCE, PEER_DISTANCE
from harness.helper_process import wait_for_begin


class Target:
    """An attack calls `begin` once it has made ready, and `answered` for what comes of it."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        host, _, port = endpoint.rpartition(":")
        self.address = host, int(port)
        self.peer_port = int(port) + PEER_DISTANCE
        self.admin_port = int(port) + ADMIN_DISTANCE
        self._answers: Counter[str] = Counter()

    def begin(self) -> None:
        wait_for_begin(self._end)

    def answered(self, what: str, count: int = 1) -> None:
        """`what` in few words: "done", an error's name."""
        self._answers[what] += count

    def _end(self) -> None:
        """Whatever the attack is doing: connections end as if it had been killed."""
        print(json.dumps(self._answers.copy()), flush=True)
        os._exit(0)

"""Objects as JSON, kept for the next reader: many only look, and need no worker then."""

from __future__ import annotations

from typing import Final

from quorate.objects.protocol.messages import ObjectName

MAX_SHOWN: Final = 10_000
MAX_SHOWN_BYTES: Final = 64 << 20


class Shown:
    """Of one node.  What was kept first is forgotten first."""

    def __init__(self) -> None:
        self._answers: dict[ObjectName, tuple[int, bytes]] = {}
        """By object: its revision, and its whole state as JSON."""
        self._size_bytes = 0

    def get(self, target: ObjectName, revision: int) -> bytes | None:
        known, answer = self._answers.get(target, (0, b""))
        return answer if known == revision else None

    def put(self, target: ObjectName, revision: int, answer: bytes) -> None:
        self._forget(target)
        self._answers[target] = revision, answer
        self._size_bytes += len(answer)
        while len(self._answers) > MAX_SHOWN or self._size_bytes > MAX_SHOWN_BYTES:
            self._forget(next(iter(self._answers)))

    def _forget(self, target: ObjectName) -> None:
        _, answer = self._answers.pop(target, (0, b""))
        self._size_bytes -= len(answer)

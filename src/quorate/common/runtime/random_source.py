"""The interface of an injected random number generator, so that a simulation can replay a run from its seed."""

from __future__ import annotations

from typing import Protocol


class RandomSource(Protocol):
    """The subset of `random.Random` that replicas, services and clients use."""

    def randrange(self, start: int, stop: int) -> int:
        """Return a random integer that is at least `start` and less than `stop`."""
        ...

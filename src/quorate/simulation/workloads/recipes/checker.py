"""What is true of all programs at once, which none of them can know.

A real resource takes no token lower than one that it has seen.  The referee looks further: as long as a program is told
that it holds something (`held`), by its own clock and wherever that has run to, nobody else may be told so.
"""

from __future__ import annotations

from typing import Protocol

from quorate.simulation.harness.scenario import ClientWorld


class Held(Protocol):
    """A lock, a permit, a leadership, a job: what can be asked of it at any time."""

    @property
    def held(self) -> bool: ...

    @property
    def token(self) -> int: ...


class Holder:
    """One client."""

    def __init__(self, world: ClientWorld) -> None:
        self.world = world
        self.evictions = 0
        """Operators are ending so many of its sessions: it hears of it a little later than others."""


class Hold:
    """One time that somebody held something."""

    def __init__(self, holder: Holder, held: Held, *, shared: bool) -> None:
        self.holder = holder
        self.token = held.token
        self.shared = shared
        self._held = held
        self._is_over = False

    def is_believed(self) -> bool:
        """Whether its holder is told that it goes on, and no operator has ended it without a word."""
        if self.holder.evictions:
            return False
        believed = self._held.held and self._held.token == self.token
        if believed and self._is_over:
            self.holder.world.fail("lock lost", f"token {self.token} is held again after it was lost")
        self._is_over = not believed
        return believed


class Resource:
    """Something outside of the cluster that a recipe protects."""

    def __init__(self, name: str, capacity: int) -> None:
        self.name = name
        self.newest_token = 0
        """Of all who were told that it is theirs."""
        self.noted = 0
        """The newest token that certainly was written into the cluster."""
        self._capacity = capacity
        self._holds: list[Hold] = []
        self._written_by = 0

    def acquired(self, holder: Holder, held: Held, *, shared: bool = False) -> Hold:
        """Somebody was just told that it is theirs; if it is shared, others who share may hold it too."""
        hold = Hold(holder, held, shared=shared)
        self._holds = [other for other in self._holds if other.is_believed()]
        if hold.is_believed():
            rivals = [other for other in self._holds if not (shared and other.shared)]
            if len(rivals) >= self._capacity:
                others = ", ".join(f"{other.holder.world.name} with token {other.token}" for other in rivals)
                holder.world.fail("mutual exclusion", f"{self.name}: token {hold.token} beside {others}")
            self._holds.append(hold)
            self.newest_token = max(self.newest_token, hold.token)
        return hold

    def write(self, hold: Hold) -> None:
        """Only one may write at a time; what comes too late is refused."""
        world = hold.holder.world
        taken = hold.token >= self._written_by
        if taken:
            self._written_by = hold.token
        elif hold.is_believed():
            world.fail("fencing", f"{self.name}: token {hold.token} is held, and {self._written_by} has written")
        world.coverage["fenced writes taken" if taken else "fenced writes refused"] += 1

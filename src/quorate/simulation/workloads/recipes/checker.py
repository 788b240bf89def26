"""Checks mutual exclusion and fencing across all clients of the recipes workload.

A real resource only rejects fencing tokens lower than the highest it has seen. This checker has a global view and is
stricter: while `held` is true for one client, according to that client's own clock, it must not be true for a
conflicting client.
"""

from __future__ import annotations

from typing import Protocol

from quorate.simulation.harness.workload import ClientWorld


class Holdable(Protocol):
    """The common interface of locks, semaphore permits, leaderships and jobs: a held flag and a fencing token."""

    @property
    def held(self) -> bool: ...

    @property
    def token(self) -> int: ...


class Holder:
    """A simulated client that can hold locks, as seen by the mutual exclusion checker."""

    def __init__(self, world: ClientWorld) -> None:
        self.world = world
        self.evictions_in_progress = 0
        """The number of forced terminations of its sessions in progress. The client may learn of them later than others
        do.
        """


class Hold:
    """One acquisition of a lock, permit, leadership or job by a simulated client, kept to check mutual exclusion."""

    def __init__(self, holder: Holder, handle: Holdable, *, shared: bool) -> None:
        self.holder = holder
        self.token = handle.token
        self.shared = shared
        self._handle = handle
        self._was_lost = False

    def is_reported_held(self) -> bool:
        """Return whether the holder still sees this acquisition as held.

        Return false while an operator is evicting the holder.
        """
        if self.holder.evictions_in_progress:
            return False
        is_held = self._handle.held and self._handle.token == self.token
        if is_held and self._was_lost:
            self.holder.world.fail("lock lost", f"token {self.token} is held again after it was lost")
        self._was_lost = not is_held
        return is_held


class FencedResource:
    """A simulated external resource that checks mutual exclusion and fencing for the recipe that protects it."""

    def __init__(self, name: str, capacity: int) -> None:
        self.name = name
        self.newest_token = 0
        """The highest token of any successful acquisition."""
        self.confirmed_token = 0
        """The highest token that is known to have been written to the cluster."""
        self._capacity = capacity
        self._holds: list[Hold] = []
        self._last_write_token = 0

    def record_acquisition(self, holder: Holder, handle: Holdable, *, shared: bool = False) -> Hold:
        """Record an acquisition and check it against the current holders.

        Shared holds do not conflict with each other.
        """
        hold = Hold(holder, handle, shared=shared)
        self._holds = [other for other in self._holds if other.is_reported_held()]
        if hold.is_reported_held():
            conflicts = [other for other in self._holds if not (shared and other.shared)]
            if len(conflicts) >= self._capacity:
                others = ", ".join(f"{other.holder.world.name} with token {other.token}" for other in conflicts)
                holder.world.fail(
                    "mutual exclusion", f"{self.name}: acquired with token {hold.token} while still held by {others}"
                )
            self._holds.append(hold)
            self.newest_token = max(self.newest_token, hold.token)
        return hold

    def write(self, hold: Hold) -> None:
        """Accept a write unless its token is stale, and check that a current holder's token is never stale."""
        world = hold.holder.world
        accepted = hold.token >= self._last_write_token
        if accepted:
            self._last_write_token = hold.token
        elif hold.is_reported_held():
            world.fail(
                "fencing",
                f"{self.name}: token {hold.token} is still held after a write with token {self._last_write_token}",
            )
        world.coverage["fenced writes accepted" if accepted else "fenced writes rejected"] += 1

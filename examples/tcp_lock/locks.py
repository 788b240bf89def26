"""The replicated state machine of the example lock service: FIFO locks, session leases and fencing tokens."""

from __future__ import annotations

import quorate


class NoSessionError(quorate.CommandError):
    """The session has expired or never existed, so it neither holds nor waits for any lock."""


class AlreadyRequestedError(quorate.CommandError):
    """The session already holds this lock or is waiting for it."""


class NotRequestedError(quorate.CommandError):
    """The session neither holds this lock nor waits for it."""


class Locks(quorate.StateMachine):
    """A replicated state machine that grants locks to sessions in FIFO order.

    Leases use `now_ms`, which comes from the replicated log, so all nodes agree on when a lease expires.
    """

    queues: dict[str, list[str]]
    """For each lock, the sessions in request order. The first one holds the lock. A queue is never empty."""
    tokens: dict[str, int]
    """For each lock, the fencing token of its holder. Tokens increase with every grant, across all locks."""
    leases: dict[str, int]
    """For each session, the time in milliseconds at which it expires unless it is renewed."""
    last_token: int

    def __init__(self) -> None:
        self.queues = {}
        self.tokens = {}
        self.leases = {}
        self.last_token = 0

    @quorate.command
    def open(self, session: str, lease_ms: int) -> None:
        """Start a session whose lease expires in `lease_ms` unless it is renewed."""
        self.leases[session] = self.now_ms + lease_ms

    @quorate.command
    def renew(self, sessions: list[str], lease_ms: int) -> list[str]:
        """Extend the leases of `sessions`, and return the sessions that no longer exist."""
        for session in sessions:
            if session in self.leases:
                self.leases[session] = self.now_ms + lease_ms
        return [session for session in sessions if session not in self.leases]

    @quorate.command
    def close(self, session: str) -> None:
        """End a session and remove it from every queue. This is idempotent, so it is safe to retry."""
        if self.leases.pop(session, None) is not None:
            for name in [name for name, queue in self.queues.items() if session in queue]:
                self._dequeue(session, name)

    @quorate.command
    def expire(self) -> list[str]:
        """Close the sessions whose lease has expired, and return them."""
        expired = [session for session, expires_ms in self.leases.items() if expires_ms < self.now_ms]
        for session in expired:
            self.close(session)
        return expired

    @quorate.command
    def lock(self, session: str, name: str) -> int:
        """Request a lock. Return the number of sessions ahead in the queue, which is 0 if the lock was granted."""
        if session not in self.leases:
            raise NoSessionError(session)
        queue = self.queues.get(name, [])
        if session in queue:
            raise AlreadyRequestedError(name)
        self.queues[name] = queue
        queue.append(session)
        if len(queue) == 1:
            self._grant(name)
        return len(queue) - 1

    @quorate.command
    def unlock(self, session: str, name: str) -> None:
        """Release a lock, or stop waiting for it."""
        if session not in self.queues.get(name, []):
            raise NotRequestedError(name)
        self._dequeue(session, name)

    def get_queues(self, names: list[str]) -> dict[str, tuple[list[str], int]]:
        """Return each lock's queue (holder first) and the holder's fencing token, which is 0 if the lock is free."""
        return {name: (self.queues.get(name, []), self.tokens.get(name, 0)) for name in names}

    def _dequeue(self, session: str, name: str) -> None:
        queue = self.queues[name]
        was_holder = queue[0] == session
        queue.remove(session)
        if not queue:
            del self.queues[name], self.tokens[name]
        elif was_holder:
            self._grant(name)

    def _grant(self, name: str) -> None:
        self.last_token += 1
        self.tokens[name] = self.last_token

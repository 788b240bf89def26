"""The interface of a user's state machine whose commands, results and snapshots are bytes."""

from __future__ import annotations

from typing import Protocol


class ByteStateMachine(Protocol):
    """A replicated state machine that works on bytes.

    It must be deterministic: `apply` reads nothing but the state, the command and the time that it is given.  That
    rules out `random`, `time`, `id`, and the order of a set.
    """

    def apply(self, command: bytes, time_ms: int) -> bytes:
        """Do the command; its result.  An impossible command is a result too: an exception stops the node.

        `time_ms` is Unix time in milliseconds, stamped by the leader, never lower than in an earlier call.
        """
        ...

    def snapshot(self) -> bytes:
        """The whole state.  Changes nothing.  Equal states give equal bytes: sort what has no order."""
        ...

    def restore(self, data: bytes) -> None:
        """From now on the state is the one of which `data` is the snapshot, whatever it was before."""
        ...

"""The interface of a user's state machine whose commands, results and snapshots are bytes."""

from __future__ import annotations

from typing import Protocol


class ByteStateMachine(Protocol):
    """The interface of a replicated state machine whose commands, results and snapshots are bytes.

    An implementation must be deterministic: `apply` may depend only on the state, the command and the time that it is
    given. It must not use `random`, `time`, `id` or the iteration order of a set.

    Example:
        ```python
        class Counter:
            def __init__(self) -> None:
                self.value = 0

            def apply(self, command: bytes, time_ms: int) -> bytes:
                if command == b"increment":
                    self.value += 1
                return b"%d" % self.value

            def snapshot(self) -> bytes:
                return b"%d" % self.value

            def restore(self, data: bytes) -> None:
                self.value = int(data)
        ```
    """

    def apply(self, command: bytes, time_ms: int) -> bytes:
        """Apply a command to the state.

        Report an invalid command in the result. Do not raise an exception, because that stops the node.

        Args:
            command: The command, as the client sent it.
            time_ms: Unix time in milliseconds, assigned by the leader. It never decreases from one call to the next.

        Returns:
            The result to send to the client.
        """
        ...

    def snapshot(self) -> bytes:
        """Serialize the entire state without modifying it.

        Returns:
            The serialized state. Equal states must give equal bytes, so sort any unordered collections.
        """
        ...

    def restore(self, data: bytes) -> None:
        """Replace the entire state with the one in a snapshot.

        Args:
            data: Bytes returned by `snapshot`, possibly on another node.
        """
        ...

"""The minimal service that runs in the groups which the `group-churn` fault creates.

Its state is a count and a checksum of all commands, so a lost, repeated or foreign command changes it for good. It has
no listener: the simulator submits commands directly on a node.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from struct import Struct
from typing import Final, TypeAlias
from zlib import crc32

from quorate.common.runtime.format_version import FIRST
from quorate.consensus.api.replica import NodeId
from quorate.services.api import Group
from quorate.services.common.snapshot_loaders import BlobLoader
from quorate.services.frontends import NoFrontend
from quorate.simulation.invariants.state_hash import StateHashChecker

SCRATCH_SERVICE: Final = "scratch"
COMMAND: Final = Struct(">QQ300x")
"""The ID of the group and a serial number. The padding makes a few commands overflow the log cache."""
_STATE: Final = Struct(">QQI")

Waiter: TypeAlias = Callable[[int], None]
"""Receives the position of a command among those of its group, if the command is known to be applied."""


class ScratchStore:
    """A `Store` that reports its state to its group's checker after each command."""

    format: Final = 1

    def __init__(self, node: NodeId, checker_for: Callable[[int], StateHashChecker]) -> None:
        self.cluster_format = FIRST
        self.applied_count = 0
        self._group_id = 0
        """The group to which the commands so far were submitted, or 0 before the first."""
        self._checksum = 0
        self._node = node
        self._checker_for = checker_for

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[int]:
        first = self.applied_count + 1
        for command in commands:
            group_id, _ = COMMAND.unpack(command)
            if self._group_id not in (0, group_id):
                text = f"node {self._node} applied commands of groups {self._group_id} and {group_id} to one store"
                self._checker_for(group_id).report_violation("group isolation", text)
            self._set_state(group_id, self.applied_count + 1, crc32(command, self._checksum))
        return list(range(first, self.applied_count + 1))

    def _set_state(self, group_id: int, applied_count: int, checksum: int) -> None:
        self._group_id, self.applied_count, self._checksum = group_id, applied_count, checksum
        self._checker_for(group_id).check_state(self._node, applied_count, checksum)

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Do nothing, because there is only one format."""

    def snapshot(self) -> Generator[bytes]:
        return (chunk for chunk in [_STATE.pack(self._group_id, self.applied_count, self._checksum)])

    def restore(self) -> BlobLoader:
        return BlobLoader(lambda data: self._set_state(*_STATE.unpack(data)))

    def checksum_parts(self) -> Iterator[bytes]:
        """Return no parts, because the simulator already compares the replicas after every command."""
        return iter(())

    def checksum(self, part: bytes) -> int:
        raise AssertionError("this store has no checksum parts")

    def stats(self) -> dict[str, int]:
        return {"commands": self.applied_count}


class ScratchFrontend(NoFrontend):
    """A `Frontend` that only passes results to their waiters, and records whether the node has opened it."""

    def __init__(self, store: ScratchStore, group: Group) -> None:
        self.store = store
        self.is_open = False
        self._group = group

    def submit(self, command: bytes, waiter: Waiter) -> None:
        """Submit a command, unless the frontend has been stopped or is not open yet."""
        if self.is_open:
            self._group.submit([command], [waiter])

    async def open(self) -> None:
        self.is_open = True

    async def stop(self) -> None:
        self.is_open = False

    def on_applied(self, results: Sequence[int], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                waiter(result)

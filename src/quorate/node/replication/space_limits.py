"""The limits that disk space puts on the commands of a group. `storage.disk_space` computes them."""

from __future__ import annotations

from typing import Final, NamedTuple

UNLIMITED_BYTES: Final = 256 << 20
"""A limit of this size restricts nothing, because no frame between peers is larger."""


class SpaceLimits(NamedTuple):
    """The size of the commands that a node or a group can store now."""

    write_bytes: int
    """For commands that may add data. It is 0 if the disk is full."""
    cleanup_bytes: int
    """For cleanup commands."""


NO_LIMITS: Final = SpaceLimits(UNLIMITED_BYTES, UNLIMITED_BYTES)

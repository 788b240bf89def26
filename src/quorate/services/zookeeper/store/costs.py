"""Work budgets for ZooKeeper commands that are applied incrementally.

A long command runs in steps (see `quorate.common.runtime.steps`). One work unit is roughly the time to create one
znode.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorate.common.runtime.steps import Steps, sort_keys

WORK_PER_STEP: Final = 50
"""A command should yield after this many work units."""
WORK_PER_APPLY: Final = 250
"""`ZooKeeperStore.apply` returns after about this many work units, or roughly 2 ms."""
SORT_CHUNK_COST: Final = 100
"""The work units for sorting one chunk of paths in `quorate.common.runtime.steps`."""
ACL_BYTES_PER_WORK_UNIT: Final = 32
"""Parsing an ACL costs one work unit for this many bytes, which is the size of an `ip` entry."""
MIN_LONG_ACL_BYTES: Final = 256
"""Checking a shorter ACL is not counted as work."""
EVENT_BATCH_SIZE: Final = 500
"""Maximum events of one command that are delivered together. Each may have to be sent to hundreds of clients."""


def sort_in_steps(paths: Iterable[bytes]) -> Steps[list[bytes]]:
    """Copy `paths` now, and sort the copy incrementally."""
    return sort_keys([*paths], SORT_CHUNK_COST)

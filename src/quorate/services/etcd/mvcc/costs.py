"""Costs that split long MVCC operations into short steps (see `quorate.common.runtime.steps`).

One unit of cost is roughly one version visited or one KiB copied, which takes one or two microseconds.
"""

from __future__ import annotations

from typing import Final

from quorate.common.runtime.steps import STEP_ITEMS

SORT_CHUNK_COST: Final = STEP_ITEMS // 4
"""The cost of sorting `STEP_ITEMS` keys."""

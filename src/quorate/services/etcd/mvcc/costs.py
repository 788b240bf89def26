"""Cost constants that split long MVCC operations into short steps (see `runtime.steps`).

One unit of cost is roughly one version visited or one KiB copied, which takes one or two microseconds.
"""

from __future__ import annotations

from typing import Final

STEP_COST: Final = 250
"""The typical cost of one step. It also serves as the batch size for key lookups."""
SORT_CHUNK_COST: Final = 500
"""The cost of sorting `runtime.steps.SORT_CHUNK_SIZE` keys."""

"""Keeps the stops of Python's garbage collector short.

A collection takes about half a microsecond for each object that it looks at, and a store may have millions.  Nothing on
the hot path makes reference cycles.  So the old generation is never collected, and the two young ones stay small.

A cycle that lives long is therefore a leak.  Connections and calls must break theirs when they end.  The usual cause is
an object that keeps an exception or a cancelled task: the traceback refers back to it.  `tests/garbage.py` tests that.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Final

YOUNG_OBJECTS: Final = 25_000
YOUNG_COLLECTIONS: Final = 2
"""After so many, the middle generation is collected too."""
NEVER: Final = 1 << 30
LOOK_S: Final = 0.25


def tune_collector() -> None:
    """For the whole process."""
    gc.set_threshold(YOUNG_OBJECTS, YOUNG_COLLECTIONS, NEVER)


async def keep_generations_small() -> None:
    """Run until cancelled.

    The interpreter counts new objects minus freed ones.  While thousands of connections come and as many go, that count
    stands still, and the youngest generation grows all the same.
    """
    while True:
        await asyncio.sleep(LOOK_S)
        collect_if_crowded()


def collect_if_crowded() -> None:
    if len(gc.get_objects(0)) > YOUNG_OBJECTS:
        gc.collect(1 if gc.get_count()[1] >= YOUNG_COLLECTIONS else 0)

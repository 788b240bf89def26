"""The young generations of the garbage collector stay small."""

from __future__ import annotations

import gc
from collections import deque

from quorate.node.collector import YOUNG_OBJECTS, collect_if_crowded, tune_collector


def test_the_young_generations_stay_small_while_as_many_objects_go_as_come() -> None:
    before = gc.get_threshold()
    alive: deque[list[int]] = deque(([] for _ in range(8 * YOUNG_OBJECTS)), maxlen=8 * YOUNG_OBJECTS)
    gc.collect(1)
    tune_collector()
    try:
        for _ in range(16):
            alive.extend([] for _ in range(YOUNG_OBJECTS // 2))
            collect_if_crowded()
            assert len(gc.get_objects(0)) + len(gc.get_objects(1)) < 5 * YOUNG_OBJECTS
    finally:
        gc.set_threshold(*before)

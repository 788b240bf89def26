"""For tests that something is freed without the garbage collector.

A node never collects its old generation (`quorate.node.collector`), so a reference cycle that lives long is a leak.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_collector() -> Iterator[None]:
    """Within the block no cycle is freed, and `alive` sees only what the block made."""
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.unfreeze()


def alive(*kinds: type) -> int:
    """How many objects of these types there are."""
    return sum(issubclass(type(thing), kinds) for thing in gc.get_objects())

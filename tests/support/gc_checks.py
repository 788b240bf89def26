"""For tests that something is freed without the garbage collector.

A node may take up to an hour to free a long-lived cycle (`quorate.node.host.gc_tuning`), so connections and calls,
which can hold large buffers, should not form any.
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

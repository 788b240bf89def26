"""Provides helpers for testing that objects are freed without the cyclic garbage collector.

A node may take up to an hour to free a long-lived cycle (`quorate.node.host.gc_tuning`), so connections and calls,
which can hold large buffers, should not form any.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable cycle collection within the block. `count_instances` then sees only objects that the block created.

    Older objects stay frozen afterwards, as they do after each test file (`tests/conftest.py`).
    """
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def count_traversed_after(change: Callable[[], object]) -> int:
    """Collect and freeze as a node does, call `change`, and count the references that the next collection follows."""
    gc.collect()
    with gc_disabled():
        change()
        return len(gc.get_referents(*gc.get_objects()))


def count_instances(*classes: type) -> int:
    """Return the number of live instances of the given classes."""
    return sum(issubclass(type(instance), classes) for instance in gc.get_objects())

"""A dict for large collections of tuples, which a node's routine garbage collections can skip.

A node freezes its long-lived objects (`quorate.node.host.gc_tuning`), but `gc.freeze` affects only those that the
collector tracks. Before Python 3.14, a collection stops tracking a plain dict that holds only tuples of bytes and
numbers. The next write tracks it again as a young object, so the next collection visits all of its items. That took
400 ms with a million rows. An instance of a subclass is always tracked, and therefore stays frozen.

A dict that holds only bytes, numbers or structs with `gc=False` does not need this, because no write makes it tracked.
"""

from __future__ import annotations

from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


class TrackedDict(dict[_K, _V]):
    """A dict that the garbage collector never stops tracking. Its `copy` method returns a plain dict."""

    __slots__ = ()

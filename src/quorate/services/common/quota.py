"""The storage quota of a service on one node, which bounds the memory of the service's data.

A frontend rejects new work exactly while the quota is reached. The node's log, status and metrics report the same
condition, so no service can reject writes silently. Writes that finish admitted work, such as taking a lock or claiming
a job, may use the *headroom* between the quota and the *hard limit*.

A store must never read the quota in `apply`, because it may differ between nodes and may have changed when the log is
replayed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar

MAX_DEFAULT_QUOTA_BYTES: Final = 2 << 30
"""This is etcd's default. More data takes longer to snapshot and to load, so an operator has to ask for it."""
SMALL_WRITE_BYTES: Final = 4096
"""The most by which one write may grow the data if its small size is the reason to admit it into the headroom."""

_Container = TypeVar("_Container", bound="dict[bytes, Any] | set[bytes]")


class StorageQuota:
    """The limit and the usage of one service's data. The node sets the limits, and the frontend sets `measure`.

    Example:
        ```python
        config.quota.measure = lambda: store.size_bytes
        if adds_data(command) and config.quota.is_reached():
            reject(request)
        ```
    """

    def __init__(self, own_limit_bytes: int = MAX_DEFAULT_QUOTA_BYTES) -> None:
        self.own_limit_bytes = own_limit_bytes
        """The quota from this node's configuration or memory limit."""
        self.limit_bytes = own_limit_bytes
        """The quota to enforce, which is the smallest among this node and the others that replicate its data."""
        self.peer_bytes: dict[int, int] = {}
        """The usage of each connected node that shares a group, scaled from its own quota to `limit_bytes`.

        With shards, these nodes hold other data than this node.
        """
        self.multi_shard_bytes = 0
        """The usage if this node holds several shards, or else 0. A sharded service updates it on every tick."""
        self.measure_shards: Callable[[], Mapping[int, int]] = dict
        """Returns the usage of each shard on this node, including the eventually consistent objects in its slots."""
        self.measure: Callable[[], int] = lambda: 0
        """Returns the usage in bytes. The data must need less than twice as much memory, whatever its shape."""
        self.repack: Callable[[], Awaitable[None]] | None = None
        """Moves the data together in memory. The node calls it after the usage has fallen."""

    @property
    def hard_limit_bytes(self) -> int:
        """The usage at which the headroom ends."""
        return hard_limit_of(self.limit_bytes)

    def is_reached(self) -> bool:
        return self.measure() >= self.limit_bytes

    def has_headroom(self) -> bool:
        return self.measure() < self.hard_limit_bytes


def hard_limit_of(quota_bytes: int) -> int:
    """Return the hard limit in bytes, which is an eighth above the quota."""
    return quota_bytes + quota_bytes // 8


def shrink(container: _Container) -> _Container:
    """Rebuild a dict or set from which items were removed if most of its memory is now unused, and return it.

    Python frees no memory when items are removed, and a quota counts only those that remain. A copy cannot take the
    container's place, because it would not be frozen, so the next garbage collections would visit all of its items.
    """
    if container.__sizeof__() > 256 + 160 * len(container):
        items: Any = container.copy()
        container.clear()
        container.update(items)
    return container

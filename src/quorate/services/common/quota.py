"""The storage quota of a service on one node, which bounds the memory of the service's data.

A frontend rejects new work exactly while the quota is reached. The node's log, status and metrics report the same
condition, so no service can reject writes silently. Writes that finish admitted work, such as taking a lock or claiming
a job, may use the *headroom* between the quota and the *hard limit*.

A store must never read the quota in `apply`, because it may differ between nodes and may have changed when the log is
replayed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

MAX_DEFAULT_QUOTA_BYTES: Final = 2 << 30
"""This is etcd's default. More data takes longer to snapshot and to load, so an operator has to ask for it."""
SMALL_WRITE_BYTES: Final = 4096
"""The most by which one write may grow the data if its small size is the reason to admit it into the headroom."""


class NodeUsage(NamedTuple):
    """What a node has last reported about one service's data."""

    own_quota_bytes: int
    """The quota from the node's configuration or memory limit."""
    used_bytes: int = 0
    """It stays 0 in a node's own record, because admission measures that usage live."""
    moved_bytes: int = 0
    """The receiving node's `StorageQuota.moved_bytes` when `used_bytes` arrived."""
    is_full: bool = False
    """Whether the node has reached the quota that it enforces. Like the sizes, it is reported only with shards."""
    shard_bytes: Mapping[int, int] = {}


class Usage(NamedTuple):
    """One node's view of a service's data on all members, including itself. Only `QuotaTracker` produces it."""

    nodes: Mapping[int, NodeUsage] = {}
    """A member's record stays while it is down, because the member will have to catch up."""
    awaited: frozenset[int] = frozenset()
    """The nodes that have just connected, and have yet to report their shards."""

    def enforced_quota_bytes(self, nodes: Iterable[int]) -> int:
        """Return the quota that a node enforces, given itself and all nodes with which it shares a group.

        It is the smallest of their own quotas. An unknown quota is no limit.
        """
        return min([self.nodes[node].own_quota_bytes for node in nodes if node in self.nodes], default=1 << 63)

    def shard_bytes(self, live: Iterable[int] = ()) -> dict[int, int]:
        """Return the largest reported size of each shard, because a replica that is catching up reports too little.

        The reports of the `live` nodes take precedence over those of the others, which can be old.
        """
        preferred = {*live}
        sizes = [(node in preferred, *size) for node, each in self.nodes.items() for size in each.shard_bytes.items()]
        return {shard: size_bytes for _, shard, size_bytes in sorted(sizes)}


class StorageQuota:
    """Connects a service to its quota. The node sets the limits and `usage`, and the service supplies the measurements.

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
        self.usage = Usage()
        self.moved_bytes = 0
        """A running total of the slots that have moved between shards. It may count too much."""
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

    def peer_bytes(self, peer: int) -> int:
        """Return a peer's reported usage, scaled from its own quota to `limit_bytes`, or 0 if it is unknown."""
        report = self.usage.nodes.get(peer)
        return 0 if report is None else report.used_bytes * self.limit_bytes // max(report.own_quota_bytes, 1)


def hard_limit_of(quota_bytes: int) -> int:
    """Return the hard limit in bytes, which is an eighth above the quota."""
    return quota_bytes + quota_bytes // 8


def shrink[Container: dict[bytes, Any] | set[bytes]](container: Container) -> Container:
    """Rebuild a dict or set from which items were removed if most of its memory is now unused, and return it.

    Python frees no memory when items are removed, and a quota counts only those that remain. A copy cannot take the
    container's place, because it would not be frozen, so the next garbage collections would visit all of its items.
    """
    if container.__sizeof__() > 256 + 160 * len(container):
        items: Any = container.copy()
        container.clear()
        container.update(items)
    return container

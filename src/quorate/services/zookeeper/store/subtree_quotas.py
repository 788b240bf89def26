"""ZooKeeper's quotas, which limit the number of znodes and the data bytes in a subtree.

They are unrelated to the storage quota (`server/storage_quota.py`), which is a node's setting for the size of the whole
tree.

A quota on PATH consists of two znodes that a client creates under `/zookeeper/quota/PATH`. `zookeeper_limits` holds the
limits, and the server keeps the usage in the data of `zookeeper_stats`. As in ZooKeeper, a change of the usage neither
changes that znode's version nor triggers watches. There is no other replicated state, so snapshots, checksums and
rollbacks cover quotas like any other znodes.

Limits are checked as in ZooKeeper: only the nearest enclosing quota applies, and each operation of a multi is checked
against the usage before the multi, which can therefore overshoot a hard limit. Unlike in ZooKeeper, the usage is always
exact: a znode counts towards all enclosing quotas, and a client cannot overwrite the usage.

Source: `DataTree`, `StatsTrack` and `ZooKeeperServer.checkQuota` of ZooKeeper 3.8.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Final, TypeAlias

from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.services.zookeeper.store.znode import NO_CHILDREN, Znode

QUOTA_ROOT: Final = b"/zookeeper/quota"
LIMITS_NAME: Final = b"zookeeper_limits"
STATS_NAME: Final = b"zookeeper_stats"
MAX_QUOTA_DEPTH: Final = 32
"""A quota on a path with more components is ignored. This bounds the number of quotas that one write updates."""
MAX_LIMITS_BYTES: Final = 1_024
"""A `zookeeper_limits` znode with more data sets no limits."""

_COUNTED_PER_WORK_UNIT: Final = 16
_LOOKUPS_PER_WORK_UNIT: Final = 4
_STATS_SUFFIX: Final = b"/" + STATS_NAME
_FIELD: Final = re.compile(rb"(?:^|[,;])(\w+)=\+?(\d{1,19})(?![^=,;])")
"""Matches `name=value`. A negative value means "no limit", so it is skipped like a malformed one."""
_USAGE: Final = re.compile(rb"count=(\d{1,19}),bytes=(\d{1,19})")

Quota: TypeAlias = tuple[bytes, Znode]
"""(the path of a subtree, the parent of its `zookeeper_stats`)."""


class UsageUnknown(Exception):
    """Creating a `zookeeper_stats` znode needs its usage. Nothing has changed: run `SubtreeQuotas.count` and retry."""


class SubtreeQuotas:
    """Checks writes against the quotas in a znode tree, and keeps the usage of those quotas current."""

    def __init__(
        self,
        get: Callable[[bytes], Znode | None],
        read: Callable[[bytes], Znode | None],
        replace_data: Callable[[bytes, Znode, bytes], None],
    ) -> None:
        """`get` looks up a znode as it is now, and `read` as it was before the current command."""
        self._get = get
        self._read = read
        self._replace_data = replace_data
        self.root = _find_root(get)
        """`/zookeeper/quota`. If it has no children, writes skip this class."""
        self._counted: bytes | None = None
        """The result of `count`, until the create that needs it."""
        self._path_to_count = b""
        self.soft_violations = 0
        self.hard_violations = 0
        """The writes that exceeded a soft or a hard limit since this process started. They are not replicated."""
        self.last_violation: tuple[bytes, str, int, int] | None = None
        """(subtree, kind of limit, limit, usage with the write), until the frontend has logged it."""

    def reset(self) -> None:
        """Start using the quota znodes of a tree whose contents were replaced."""
        self.root = _find_root(self._get)
        self._counted = None

    def recount_all(self) -> None:
        """Count the usage of every quota in an imported tree. This is slow, so a running node must not call it."""
        stack = [(QUOTA_ROOT, self.root)]
        while stack:
            path, node = stack.pop()
            if (subtree := subtree_of_stats(path)) is not None:
                self._replace_data(path, node, run_to_completion(_count_usage(self._get(subtree))))
            stack += [(path + b"/" + name, child) for name, child in node.children.items()]

    def initial_data(self, path: bytes, data_buffer: bytes) -> bytes:
        """Return the data for a new znode: the usage if it is a `zookeeper_stats`, and otherwise `data_buffer`."""
        subtree = subtree_of_stats(path)
        if subtree is None:
            return data_buffer
        usage, self._counted = self._counted, None
        if usage is None:
            self._path_to_count = subtree
            raise UsageUnknown
        return usage

    def count(self) -> Steps[int]:
        """Count the usage for the create that raised `UsageUnknown`, and return the number of znodes.

        The tree must not change until that create is retried.
        """
        usage = yield from _count_usage(self._get(self._path_to_count))
        self._counted = usage
        return _parse_usage(usage)[0]

    def may_cover_siblings(self, path: bytes) -> bool:
        """Return whether creating or deleting `path` or a sibling might affect a quota."""
        if not self.root.children:
            return False
        names = path.split(b"/", 2)
        return len(names) < 3 or names[1] == b"zookeeper" or names[1] in self.root.children

    def find(self, path: bytes) -> list[Quota]:
        """Return the quotas that cover a znode, the nearest one last."""
        quotas: list[Quota] = []
        subtree, node = b"", self.root
        for name in path.split(b"/", MAX_QUOTA_DEPTH + 1)[1 : MAX_QUOTA_DEPTH + 1]:
            child = node.children.get(name)
            if child is None or (not subtree and name == b"zookeeper"):
                break
            subtree, node = subtree + b"/" + name, child
            if STATS_NAME in node.children:
                quotas.append((subtree, node))
        return quotas

    def allows(self, quotas: list[Quota], added_count: int, added_bytes: int) -> bool:
        """Return whether a write stays within the hard limits of the nearest quota, and record any violation."""
        if not added_count and not added_bytes:
            return True
        for subtree, node in reversed(quotas):
            if LIMITS_NAME not in node.children:
                continue
            prefix = QUOTA_ROOT + subtree + b"/"
            limits, stats = self._read(prefix + LIMITS_NAME), self._read(prefix + STATS_NAME)
            if limits is None or stats is None:
                continue
            if len(limits.data_buffer) - 4 > MAX_LIMITS_BYTES:
                return True
            soft_count, hard_count, soft_bytes, hard_bytes = _parse_limits(limits.data_buffer)
            count, size = _parse_usage(stats.data_buffer)
            if added_count and not self._check(subtree, "count", count + added_count, soft_count, hard_count):
                return False
            # As in ZooKeeper, even a write that shrinks the data fails if the usage stays above the limit.
            return not added_bytes or self._check(subtree, "bytes", size + added_bytes, soft_bytes, hard_bytes)
        return True

    def _check(self, subtree: bytes, unit: str, usage: int, soft_limit: int, hard_limit: int) -> bool:
        """Return whether `usage` is allowed. A hard limit replaces the soft one, and -1 means no limit."""
        if 0 <= hard_limit < usage:
            self.hard_violations += 1
            self.last_violation = (subtree, f"hard {unit}", hard_limit, usage)
            return False
        if hard_limit < 0 <= soft_limit < usage:
            self.soft_violations += 1
            self.last_violation = (subtree, f"soft {unit}", soft_limit, usage)
        return True

    def add_usage(self, quotas: list[Quota], added_count: int, added_bytes: int) -> None:
        """Record a write in the `zookeeper_stats` of each quota."""
        for subtree, node in quotas:
            stats = node.children[STATS_NAME]
            count, size = _parse_usage(stats.data_buffer)
            usage = _pack_usage(count + added_count, size + added_bytes)
            self._replace_data(QUOTA_ROOT + subtree + _STATS_SUFFIX, stats, usage)

    def remove_usage(self, paths: list[bytes]) -> Steps[None]:
        """Subtract znodes that are about to be deleted in bulk."""
        work = 0
        for path in paths:
            quotas = self.find(path)
            if quotas:
                node = self._get(path)
                assert node is not None
                self.add_usage(quotas, -1, 4 - len(node.data_buffer))
            # The order of `paths` differs between replicas, so every step must report the same work.
            work += 1 + _LOOKUPS_PER_WORK_UNIT * len(quotas)
            while work >= _LOOKUPS_PER_WORK_UNIT:
                work -= _LOOKUPS_PER_WORK_UNIT
                yield 1


def _find_root(get: Callable[[bytes], Znode | None]) -> Znode:
    return get(QUOTA_ROOT) or Znode(b"", b"", NO_CHILDREN, b"")


def subtree_of_stats(path: bytes) -> bytes | None:
    """Return the subtree whose usage the znode at `path` holds, or `None` if it is an ordinary znode.

    The root and `/zookeeper` cannot have quotas, because those subtrees contain the usage itself.
    """
    if not path.endswith(_STATS_SUFFIX) or not path.startswith(QUOTA_ROOT + b"/"):
        return None
    subtree = path[len(QUOTA_ROOT) : -len(_STATS_SUFFIX)]
    is_valid = 0 < subtree.count(b"/") <= MAX_QUOTA_DEPTH and not (subtree + b"/").startswith(b"/zookeeper/")
    return subtree if is_valid else None


def _count_usage(top: Znode | None) -> Steps[bytes]:
    """Return the data buffer of a `zookeeper_stats` for the subtree at `top`, which must not change between steps.

    The order of children differs between replicas, but the steps depend only on the number of znodes.
    """
    count = size = 0
    stack: list[Iterator[Znode]] = [] if top is None else [iter([top])]
    while stack:
        node = next(stack[-1], None)
        if node is None:
            stack.pop()
            continue
        count += 1
        size += len(node.data_buffer) - 4
        if node.children:
            stack.append(iter(node.children.values()))
        if not count % _COUNTED_PER_WORK_UNIT:
            yield 1
    return _pack_usage(count, size)


def _pack_usage(count: int, size: int) -> bytes:
    return pack_buffer(b"count=%d,bytes=%d" % (count, size))


def _parse_usage(data_buffer: bytes) -> tuple[int, int]:
    match = _USAGE.fullmatch(data_buffer, 4)
    assert match is not None, "only the server writes the data of zookeeper_stats"
    return int(match[1]), int(match[2])


@lru_cache(maxsize=1_024)
def _parse_limits(data_buffer: bytes) -> tuple[int, int, int, int]:
    """Return the soft and hard limit of the count, and those of the bytes. A missing or malformed limit is -1."""
    fields = {name: int(value) for name, value in _FIELD.findall(data_buffer[4:])}
    return (
        fields.get(b"count", -1),
        fields.get(b"countHardLimit", -1),
        fields.get(b"bytes", -1),
        fields.get(b"byteHardLimit", -1),
    )

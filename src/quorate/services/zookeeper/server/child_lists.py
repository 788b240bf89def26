"""Encodes the child lists of large znodes in steps, and shares them between getChildren replies."""

from __future__ import annotations

from typing import Final

from quorate.common.runtime.steps import Steps
from quorate.net.wire.zookeeper.jute import pack_strings
from quorate.services.zookeeper.store.znode import PZXID_START, Znode

NAME_BATCH_SIZE: Final = 1_000
"""Number of child names that are encoded in one step."""
MAX_CACHED_LISTS: Final = 8


class _ChildListEncoder:
    """Incrementally encodes the names of a znode's children for a getChildren reply."""

    __slots__ = ("_parts", "_remaining", "packed")

    def __init__(self, znode: Znode) -> None:
        self._remaining = [*znode.children]
        self._parts = [len(self._remaining).to_bytes(4, "big")]
        self.packed: bytes | None = None

    def pack_next_batch(self) -> None:
        self._parts.append(pack_strings(self._remaining[-NAME_BATCH_SIZE:])[4:])
        del self._remaining[-NAME_BATCH_SIZE:]
        if not self._remaining:
            self.packed = b"".join(self._parts)
            self._parts.clear()


class ChildListCache:
    """Caches the encoded child lists of large znodes, so that all readers share one until the children change."""

    __slots__ = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[tuple[bytes, bytes], _ChildListEncoder] = {}
        """Keyed by the znode's path and pzxid, least recently used first."""

    def pack(self, path: bytes, znode: Znode) -> Steps[bytes]:
        """Encode the znode's current children for a getChildren reply. All callers get the same `bytes` object."""
        key = path, znode.stat[PZXID_START:]
        child_list = self._lists.pop(key, None) or _ChildListEncoder(znode)
        self._lists[key] = child_list
        if len(self._lists) > MAX_CACHED_LISTS:
            del self._lists[next(iter(self._lists))]
        return _pack_in_steps(child_list)


def _pack_in_steps(child_list: _ChildListEncoder) -> Steps[bytes]:
    while child_list.packed is None:
        child_list.pack_next_batch()
        yield NAME_BATCH_SIZE // 6
    return child_list.packed

"""The objects client's copy of the slot map, with which it sends each request directly to its shard's leader.

Any node forwards a request to the right shard, so the cache only saves that hop. A stale entry costs one forwarded
request, whose `quorate-shard` response header corrects it. A node is used only after a background request has reached
it, because the addresses that nodes advertise may be unreachable from behind a load balancer.

A request for an eventually consistent object needs no leader. It goes to the replica that the last response named.
"""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_right
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Final

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource
from quorate.net.http1.failover import HttpNode
from quorate.objects.protocol.session_token import SessionToken

REFRESH_INTERVAL_S: Final = 1.0
"""The initial time between two refreshes, and the timeout of each of their requests."""
MAX_REFRESH_INTERVAL_S: Final = 60.0
"""While refreshes teach the cache nothing, for example behind a load balancer, their interval doubles up to this."""

_SHARD_HEADER: Final = re.compile(r"([0-9]{1,9}); (leader|replica)=([0-9]{1,9}); map=([0-9]{1,18})")
_START: Final = itemgetter(0)


class _SlotMap(msgspec.Struct):
    """The response to `GET /-/shards`."""

    cluster: str = ""
    version: int = 0
    slots: list[tuple[int, int, int]] = []
    """The first slot, the end and the shard of each range, sorted."""
    leaders: dict[int, int] = {}
    nodes: dict[int, str] = {}


class SlotCache[N: HttpNode]:
    """Maps slots to the nodes that lead their shards. It stays empty if the cluster is not sharded."""

    def __init__(self, node_for_url: Callable[[str], N], auth_headers: Mapping[str, str], random: RandomSource) -> None:
        self._node_for_url = node_for_url
        self._auth_headers = auth_headers
        self._map = _SlotMap()
        self._shards: tuple[int, frozenset[int]] = 0, frozenset()
        """The map's version and shards. They are one value, because inline requests read them in another thread."""
        self._leaders: dict[int, int] = {}
        self._replicas: dict[int, int] = {}
        self._reachable: dict[int, N] = {}
        self._refresh_task: asyncio.Task[None] | None = None
        self._refreshes = RetryDelays(REFRESH_INTERVAL_S, MAX_REFRESH_INTERVAL_S, random)
        self._next_refresh_s = 0.0

    def __bool__(self) -> bool:
        return bool(self._map.slots)

    def leader_of(self, slot: int) -> N | None:
        """Return the node that leads the slot's shard, or None if it is unknown or unreachable."""
        leader = self._leaders.get(self.shard_of(slot))
        return None if leader is None else self._reachable.get(leader)

    def replica_of(self, slot: int) -> N | None:
        """Return a node that holds a replica of the slot, or None if it is unknown or unreachable."""
        replica = self._replicas.get(self.shard_of(slot))
        return None if replica is None else self._reachable.get(replica)

    def shard_of(self, slot: int) -> int:
        return self._find(slot)[2]

    def range_of(self, slot: int) -> tuple[int, int]:
        """Return the start and the end of a range around a slot that is known to belong to one shard."""
        return self._find(slot)[:2] if self else (slot, slot + 1)

    def _find(self, slot: int) -> tuple[int, int, int]:
        ranges = self._map.slots
        return ranges[bisect_right(ranges, slot, key=_START) - 1]

    def without_dropped_shards(self, token: SessionToken) -> SessionToken:
        return token.without_dropped(*self._shards) if self else token

    def on_response(self, node: N, header: str) -> None:
        """Learn from the `quorate-shard` header of a node's response, and refresh the cache if it is out of date."""
        if self.record(header, asyncio.get_running_loop().time()):
            self._next_refresh_s = float("inf")
            self._refresh_task = asyncio.create_task(self._refresh(node))

    def record(self, header: str, now_s: float) -> bool:
        """Remember the node that a `quorate-shard` header names, in any thread. Return whether a refresh is due."""
        if (match := _SHARD_HEADER.match(header)) is None:
            return False
        shard, number, version = map(int, match.group(1, 3, 4))
        (self._leaders if match[2] == "leader" else self._replicas)[shard] = number
        return (version != self._map.version or number not in self._reachable) and now_s >= self._next_refresh_s

    def on_unavailable(self, slot: int) -> None:
        """Forget the leader of a shard that could not serve a request."""
        self._leaders.pop(self.shard_of(slot), None)

    def forget(self, node: N) -> None:
        """Name a node again only after a refresh has reached it, because its address may change or be reused."""
        self._reachable = {number: other for number, other in self._reachable.items() if other is not node}

    def forget_all(self) -> None:
        """Forget the nodes of a cluster that the client has left. The next response from a shard refreshes the map."""
        self.close()
        self._reachable, self._leaders, self._replicas = {}, {}, {}
        self._shards = -1, frozenset()
        self._next_refresh_s = 0.0

    def close(self) -> None:
        self._next_refresh_s = float("inf")
        if self._refresh_task is not None:
            self._refresh_task.cancel()

    async def _refresh(self, node: N) -> None:
        before = self._map.version, [*self._reachable]
        if (slot_map := await self._fetch(node)) is not None and node.follow_cluster(slot_map.cluster):
            self._shards = slot_map.version, frozenset([shard for _, _, shard in slot_map.slots])
            self._map = slot_map
            self._leaders = {**slot_map.leaders, **self._leaders}
            urls = slot_map.nodes.items()
            await asyncio.gather(
                *(self._check_node(number, url) for number, url in urls if node.client.may_refer_to(url))
            )
        if before != (self._map.version, [*self._reachable]):
            self._refreshes.reset()
        self._next_refresh_s = asyncio.get_running_loop().time() + self._refreshes.next_delay_s()

    async def _check_node(self, number: int, url: str) -> None:
        """Mark a node as reachable if its address leads to this cluster, which may not be so through a tunnel."""
        if number not in self._reachable:
            node = self._node_for_url(url)
            if await self._fetch(node) is not None:
                self._reachable[number] = node

    async def _fetch(self, node: N) -> _SlotMap | None:
        try:
            async with asyncio.timeout(REFRESH_INTERVAL_S):
                response = await node.client.probe("/-/shards", self._auth_headers)
            return msgspec.json.decode(response.body, type=_SlotMap) if response.status == 200 else None
        except OSError, msgspec.DecodeError:  # includes TimeoutError
            return None

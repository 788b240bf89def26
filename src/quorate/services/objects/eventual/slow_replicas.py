"""Finds the replicas that respond slowly, so that a node forwards its requests to another one.

A forwarded write is never sent to a second replica, so a slow link or disk would delay it until its deadline. The
duration of the requests themselves is no measure, because it includes the user's method and the wait for a quorum.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.services.objects.eventual.messages import ReadReplica
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.execution.background import BackgroundTasks

PROBE_TIMEOUT_S: Final = 0.5
PROBE_INTERVAL_S: Final = 1.0


class SlowReplicas:
    """The set of peers that did not respond to their last probe in time. An idle node sends no probes."""

    def __init__(self, peers: PeerChannel, tasks: BackgroundTasks) -> None:
        self._peers: Final = peers
        self._tasks: Final = tasks
        self._slow: Final[set[NodeId]] = set()
        self._next_probe_s: Final[dict[NodeId, float]] = {}

    def __contains__(self, node: NodeId) -> bool:
        return node in self._slow

    def probe(self, nodes: Iterable[NodeId], key: bytes) -> None:
        """Ask the replicas of an object for its digest, except those that were probed recently. Does not wait."""
        now_s = asyncio.get_running_loop().time()
        for node in nodes:
            if now_s >= self._next_probe_s.get(node, now_s):
                self._next_probe_s[node] = now_s + PROBE_INTERVAL_S
                self._tasks.spawn(self._probe(node, key))

    async def _probe(self, node: NodeId, key: bytes) -> None:
        if await self._peers.ask(node, ReadReplica(key), PROBE_TIMEOUT_S) is None:
            self._slow.add(node)
        else:
            self._slow.discard(node)

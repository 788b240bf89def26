"""Runs a cluster of replicated state machines in one process, with temporary data directories, for tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from quorate.common.forks import temporary_directory
from quorate.net.port_reservation import loopback_ports
from quorate.statemachine.base import StateMachine
from quorate.statemachine.replicated import AsyncReplicated


@asynccontextmanager
async def embedded_cluster[M: StateMachine](
    factory: Callable[[], M], nodes: int = 3, protocol: str = "raft", **settings: Any
) -> AsyncIterator[list[AsyncReplicated[M]]]:
    """Start a temporary cluster on the loopback interface, and yield its nodes once they are ready.

    Each node can be stopped and restarted individually. On exit, all nodes are stopped and their data is deleted.

    Args:
        factory: Creates an instance of the state machine. This is usually the class itself.
        nodes: The number of nodes.
        protocol: The consensus protocol: "raft", "paxos" or "zab".
        **settings: Further keyword arguments for `AsyncReplicated`.

    Yields:
        The nodes, indexed by node ID.

    Raises:
        TypeError: The class cannot be replicated.
        CannotStart: A setting is invalid, or a node failed to start.

    Example:
        ```python
        async with quorate.embedded_cluster(Stock) as nodes:
            await nodes[0].submit(Stock.add, "apples", 3)
            assert await nodes[1].query(Stock.count, "apples") == 3
        ```
    """
    with temporary_directory() as directory, loopback_ports(nodes) as ports:
        members = {node: f"127.0.0.1:{port}" for node, port in enumerate(ports)}
        cluster = [
            AsyncReplicated(
                factory,
                node=node,
                members=members,
                data_dir=Path(directory, f"node-{node}"),
                protocol=protocol,
                **settings,
            )
            for node in members
        ]
        try:
            await asyncio.gather(*(node.start() for node in cluster))
            await asyncio.gather(*(node.wait_ready() for node in cluster))
            yield cluster
        finally:
            if not any(node._is_inherited for node in cluster):  # A forked child has no running event loop.
                await asyncio.gather(*(node.stop() for node in cluster))

"""Leader election among clients, with support for observers that only follow the result.

Guarantees:

- From the cluster's point of view, at most one client is the leader. Candidates become leader in FIFO order.
- A leader that cannot renew its session reports the loss, through `held` and `LeadershipLost`, before another client
  can become leader.
- The fencing `token` identifies the term, and increases from one leader to the next.
- Observers see every leader once and in order, even across reconnections. If they were disconnected or fell far
  behind, and the history was compacted meanwhile, they continue with the current leader.

Not guaranteed: a paused leader may act again before it notices the loss. Its requests should therefore carry `token`,
and their recipients should reject a token that is lower than the highest one they have seen.

The key layout matches Go's `concurrency.Election`, so `etcdctl elect quorate/elections/NAME` can campaign and observe
too.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass

from quorate.client.concurrency.sync_wrapper import blocking, blocking_iterator
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import range_oldest_first, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.prefix_cache import watch_prefix
from quorate.client.shared.values import Value, decode_key, encode_value
from quorate.errors import LeadershipLost
from quorate.net.wire.etcd.etcd_pb2 import KeyValue


@dataclass(frozen=True, slots=True)
class Leader:
    """The client that leads an application's election, identified by its fencing token and published value."""

    token: int
    """The term's fencing token, which is greater than those of all earlier terms."""
    value: str
    """The value that the leader campaigned with, such as its address. Defaults to its client's name."""

    @classmethod
    def _from_key_value(cls, claim: KeyValue) -> Leader:
        """Create a `Leader` from the winning claim's key."""
        return cls(claim.create_revision, decode_key(claim.value))


class AsyncElection(AsyncBaseLock):
    """A leader election among clients, for asyncio code.

    Create it with `AsyncClient.election`. Entering the block waits until this client is the leader, and leaving it
    resigns. If the leadership is lost, the task in the block is cancelled and the block raises `LeadershipLost`. See
    `quorate.client.recipes.election` for the guarantees.

    Example:
        ```python
        async with client.election("scheduler", value="10.0.0.7:8000") as term:
            await lead(term.token)
        ```
    """

    _lost_error_type = LeadershipLost

    def __init__(self, context: ClientContext, name: str, value: Value, ttl: float, timeout: float | None) -> None:
        claim_value = b"" if value is None else encode_value(value)
        super().__init__(
            context, f"leadership {name!r}", recipe_prefix("elections", name), ttl, timeout, value=claim_value
        )

    async def leader(self) -> Leader | None:
        """Return the current leader, or `None` if there is no candidate.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        response = await self._context.etcd.read(
            self._context.etcd.range, range_oldest_first(self._prefix, 1, with_values=True)
        )
        return Leader._from_key_value(response.kvs[0]) if response.kvs else None

    async def observe(self) -> AsyncGenerator[Leader]:
        """Iterate over the leaders without campaigning.

        Yields:
            The current leader and each later one. A leader is repeated if it changes its value, which Go's election
            clients can do.

        Raises:
            Unavailable: The cluster did not respond to the initial read.
        """
        previous: Leader | None = None
        async for candidates in watch_prefix(self._context.etcd, self._prefix):
            if candidates:
                leader = Leader._from_key_value(min(candidates.values(), key=lambda claim: claim.create_revision))
                if leader != previous:
                    previous = leader
                    yield leader


class Election(BaseLock[AsyncElection]):
    """A leader election among clients, for blocking code.

    Create it with `Client.election`. Entering the block waits until this client is the leader, and leaving it resigns.
    If the leadership is lost, client calls in the block and the end of the block raise `LeadershipLost`. See
    `quorate.client.recipes.election` for the guarantees.

    Example:
        ```python
        with client.election("scheduler", value="10.0.0.7:8000") as term:
            lead(term.token)

        for leader in client.election("scheduler").observe():
            print("the leader is now", leader.value)
        ```
    """

    leader = blocking(AsyncElection.leader)
    observe = blocking_iterator(AsyncElection.observe)

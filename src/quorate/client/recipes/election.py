"""A leader among clients, and others who want to know who leads.

    with client.election("scheduler", value="10.0.0.7:8000") as term:   # waits until this client leads
        lead(term)                                                      # LeadershipLost ends the block
    for leader in client.election("scheduler").observe():               # does not stand
        print("now led by", leader.value)

Leave the block to resign.

Promises:
- At most one client leads, as far as the servers know.  Whoever stands first leads first.
- A leader whose session cannot be renewed says that the leadership is lost (`held`, LeadershipLost) before another one
  can have it.
- `token` numbers the terms: it grows from leader to leader.
- Observers are told of every leader once, in order, also over lost connections.  Only where they were cut off for so
  long that the server no longer keeps what happened, they go on with the present leader.

Not promised: that a leader which stands still notices the loss before it acts again.  So its orders carry `token`, and
whoever takes them refuses one lower than the newest that it has seen.

The layout is that of Go's `concurrency.Election`: `etcdctl elect quorate/elections/NAME` stands and observes, too.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass

from quorate.client.concurrency.sync_wrapper import follows, waits
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import line_of, oldest_first
from quorate.client.shared.context import Core
from quorate.client.shared.prefix_cache import follow
from quorate.client.shared.values import Value, key_text, value_bytes
from quorate.errors import LeadershipLost
from quorate.wire.etcd.messages import KeyValue


@dataclass(frozen=True, slots=True)
class Leader:
    """Who leads, in one term."""

    token: int
    """Of the term: greater than those of all earlier ones."""
    value: str
    """What the leader said when it stood, for example its address; by default its client's name."""

    @classmethod
    def from_key_value(cls, claim: KeyValue) -> Leader:
        return cls(claim.create_revision, key_text(claim.value))


class AsyncElection(AsyncBaseLock):
    """Made by `client.election`.  In its `async with` block this client leads."""

    lost_error_type = LeadershipLost

    def __init__(self, core: Core, name: str, value: Value, ttl: float, timeout: float | None) -> None:
        claim = b"" if value is None else value_bytes(value)
        super().__init__(core, f"leadership {name!r}", line_of("elections", name), ttl, timeout, value=claim)

    async def leader(self) -> Leader | None:
        """Who leads now, if anybody does.  Raises Refused, OutcomeUnknown."""
        answer = await self._core.etcd.read(self._core.etcd.range, oldest_first(self._line, 1, with_values=True))
        return Leader.from_key_value(answer.kvs[0]) if answer.kvs else None

    async def observe(self) -> AsyncGenerator[Leader, None]:
        """The present leader and each later one, without standing.

        A leader comes again if it changes its value, which Go's elections can do.  Raises Refused.
        """
        last: Leader | None = None
        async for candidates in follow(self._core.etcd, self._line):
            if candidates:
                leader = Leader.from_key_value(min(candidates.values(), key=lambda claim: claim.create_revision))
                if leader != last:
                    last = leader
                    yield leader


class Election(BaseLock[AsyncElection]):
    """Made by `client.election`.  In its `with` block this client leads."""

    leader = waits(AsyncElection.leader)
    observe = follows(AsyncElection.observe)

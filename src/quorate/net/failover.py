"""Decides which node a client uses, and when it leaves that node. All clients and the Consul agent share this logic.

A machine that loses power or its network does not close its connections, and a request that gets no response may just
be slow. So a client judges a node by probes and by the data that arrives from it, never by the duration of one call:

1. The client probes a node while a response is overdue, while a stream is open, and after a call was cancelled.
2. If the node stays silent or has no leader, the client probes the others. These probes are staggered and overlap, like
   the connection attempts of RFC 8305, so a silent address costs little time.
3. The client moves only when another node is better. During an election, no node is.
4. Requests that are safe to repeat then move at once. The others get more time, because only the old node can report
   their outcome.

Silence is counted in ticks of a timer and not read from the clock. A client that was paused, or whose event loop was
blocked, therefore does not blame the node.

A protocol subclasses `Node`, and keeps its own retry loop, because the rules for unknown outcomes differ:

```python
node = await failover.choose(deadline_s)
with failover.attempt(node, can_repeat=True):
    return await node.send(request)
```
"""

from __future__ import annotations

import asyncio
import enum
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource

TICK_S: Final = 0.25
"""The interval of the timer, which runs only while the client is in use. An older request is overdue."""
REQUEST_PROBE_TICKS: Final = 2
"""The interval between the probes of a node whose response is overdue."""
STREAM_PROBE_TICKS: Final = 4
"""The interval between the probes of a node that serves only streams. It sets the cost of an idle watch."""
SILENCE_TICKS: Final = 4
"""A node has failed if it sends nothing for this long after a probe."""
PROBE_TIMEOUT_TICKS: Final = 12
"""After this much silence, a probe is replaced, because TCP retransmits ever more rarely."""
STAGGER_S: Final = 0.25
"""The head start of one node's probe over the next, as RFC 8305 recommends."""
OUTCOME_WAIT_S: Final = 2.25
"""A request that cannot be repeated waits at least this long for its response."""
MAX_UNSERVED_S: Final = 5.0
"""A node that passes its probes is left nevertheless once all its calls have failed for this long."""
DEMOTION_S: Final = 30.0
"""For this long afterwards, the node is demoted: the client spreads its calls only over the other nodes."""
DEMOTION_MEMORY_S: Final = 600.0
"""For this long after a demotion, a failover prefers the other nodes, even if they respond to their probes later.

This must outlast the time in which the client waits in vain for further nodes, with one call's timeout for each."""
REDIAL_INTERVAL_S: Final = 1.0
"""How often a client tries a new connection while the only address that responds has no leader."""
AVOID_FULL_NODE_S: Final = 10.0
"""`Failover.leave_full_node` tries each node only once in this time, because the whole cluster may be full."""


class Health(enum.IntEnum):
    """What a client last learned about a node. A greater value is better."""

    FAILED = 0
    UNKNOWN = 1
    LEADERLESS = 2
    HEALTHY = 3


class AbandonedError(ConnectionError):
    """The client stopped waiting for a node, because it has a better one. The request may have been executed."""


class Node(ABC):
    """A server as one client sees it. A subclass owns the connections, and `Failover` updates the attributes."""

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.health = Health.UNKNOWN
        self.problem = ""
        """Why the node is not healthy."""
        self.is_confirmed = False
        """Whether a probe found this health. One failed call must not make the outcome of the others unknown."""
        self.attempts: Final[dict[Attempt, None]] = {}
        self.has_unanswered_attempt = False
        """Whether an attempt has ended without a response since the last probe began."""
        self.ticks_since_probe = 0
        self.silent_ticks = 0
        self.avoided_until_s = -inf
        """See `AVOID_FULL_NODE_S`."""
        self.served_at_s = -inf
        self.unserved_since_s = inf
        """Since when calls have waited in vain, without a served one in between."""
        self.demoted_until_s = -inf
        """See `DEMOTION_S`."""

    def on_served(self, now_s: float | None = None) -> None:
        """Record that the node has served a call (see `Failover.report_unserved`). Other threads pass the time."""
        self.served_at_s = asyncio.get_running_loop().time() if now_s is None else now_s
        self.unserved_since_s = inf

    @abstractmethod
    async def probe(self) -> bool:
        """Send a cheap request, after connecting if necessary, and return whether the node has a leader.

        The request must not wait behind a large upload. It needs no timeout, because `Failover` cancels it.

        Raises:
            OSError: The node cannot be used. The message says why.
        """

    async def probe_new_connection(self) -> bool:
        """Like `probe`, but switch to a new connection if that has a leader, as it may behind a load balancer."""
        return await self.probe()

    @property
    @abstractmethod
    def last_received_s(self) -> float:
        """The loop time at which data last arrived from the node, even a part of a response."""

    @property
    def has_untried_address(self) -> bool:
        """Whether the node's host name has another address, which a later probe will try."""
        return False

    @property
    def leaderless_problem(self) -> str:
        """Why the node cannot serve requests that need a leader, while its health is `LEADERLESS`."""
        return "no leader"

    def on_unused(self) -> None:  # noqa: B027 (overriding it is optional)
        """Called, possibly often, while the client does not need its connections to this node."""


class Attempt:
    """A `with` block in which a task waits for one node. It is interrupted in the same way as `asyncio.timeout`."""

    __slots__ = ("_cancelling", "_node", "_reason", "_task", "can_repeat", "is_stream", "needs_leader", "started_s")

    def __init__(self, node: Node, can_repeat: bool, needs_leader: bool, is_stream: bool) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task: asyncio.Task[Any] = task
        self._cancelling = task.cancelling()
        self._node = node
        self._reason: str | None = None
        self.can_repeat = can_repeat
        self.needs_leader = needs_leader
        self.is_stream = is_stream
        self.started_s = task.get_loop().time()

    def __enter__(self) -> None:
        self._node.attempts[self] = None

    def __exit__(self, error_type: type[BaseException] | None, error: object, traceback: object) -> None:
        del self._node.attempts[self]
        is_abandoned = self._reason is not None and self._task.uncancel() <= self._cancelling
        if error_type is not None:
            self._node.has_unanswered_attempt = True
            if is_abandoned and error_type is asyncio.CancelledError:
                raise AbandonedError(self._reason)

    def abandon(self) -> None:
        if self._reason is None:
            self._reason = self._node.problem
            self._task.cancel()


class Failover[N: Node]:
    """Monitors the nodes that a client waits for, and keeps `current` on the best one."""

    def __init__(
        self,
        nodes: Sequence[N],
        random: RandomSource,
        log: logging.Logger,
        on_failed: Callable[[N], None] | None = None,
    ) -> None:
        """The nodes are tried in the given order. Each failover is reported to `log`. This needs no running loop.

        `on_failed` is called when a node fails that has worked until then.
        """
        self.nodes = [*nodes]
        self.current: N | None = None
        """The node for new requests. It keeps this role after a failure, until a better node is found."""
        self.random = random
        self._log = log
        self._on_failed = on_failed
        self._alternative: N | None = None
        """A node with a leader, which replaces `current` if the next probe still finds none there."""
        self._ruled_out: set[N] = set()
        """The nodes whose problem was seen during the latest failover. An older problem may have ended unnoticed."""
        self._probes: dict[N, asyncio.Task[None]] = {}
        self._search_task: asyncio.Task[None] | None = None
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._redial_at_s = inf
        self.is_closed = False

    def set_nodes(self, nodes: Sequence[N]) -> None:
        """Replace the known nodes. Repeatable attempts on a removed node are abandoned."""
        removed = [node for node in self.nodes if node not in nodes]
        self.nodes = [*nodes]
        for node in removed:
            self._cancel_probe(node)
            self.report_failure(node, "no longer a member")
            for attempt in node.attempts:
                if attempt.can_repeat:
                    attempt.abandon()

    def close(self) -> list[asyncio.Task[None]]:
        """Stop probing, and make `choose` return `None`. Return the cancelled tasks, which the caller may await."""
        self.is_closed = True
        tasks = [task for task in (*self._probes.values(), self._search_task) if task is not None]
        for task in tasks:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self._wake_waiters()
        return tasks

    # --- requests ----------------------------------------------------------------------------

    async def choose(self, deadline_s: float = inf) -> N | None:
        """Wait until `current` responds, with or without a leader. Return it, or `None` at the deadline."""
        while not self.is_closed:
            self.start_search()
            if self.current is not None and self.current.health >= Health.LEADERLESS:
                return self.current
            if not await self.wait_for_change(deadline_s):
                break
        return None

    async def wait_for_change(self, deadline_s: float = inf) -> bool:
        """Wait until `current` or its health changes. Return false if the deadline comes first."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter] = None
        try:
            await asyncio.wait([waiter], timeout=None if deadline_s == inf else max(deadline_s - loop.time(), 0))
        finally:
            del self._waiters[waiter]
        return waiter.done()

    def attempt(self, node: N, *, can_repeat: bool, needs_leader: bool = True, is_stream: bool = False) -> Attempt:
        """Return a `with` block that raises `AbandonedError` when waiting for a node is no longer worthwhile.

        Args:
            node: Any of `nodes`, not necessarily `current`.
            can_repeat: Whether the request may be sent to a second node.
            needs_leader: Whether a node without a leader is unable to serve the request.
            is_stream: Whether a long wait is normal, as for a watch or a blocking query.
        """
        if self._timer is None:
            self._start_timer()
        return Attempt(node, can_repeat, needs_leader, is_stream)

    def report_failure(self, node: N, problem: str) -> None:
        """Record that a node has refused or closed a connection, or cannot serve. Only a probe clears this."""
        if node.health is not Health.FAILED:
            self._cancel_probe(node)  # Its response could be older than this failure.
        self._set_health(node, Health.FAILED, problem)

    def report_no_leader(self, node: N) -> None:
        """Record that a node has rejected a request because it has no leader."""
        if node in self.nodes:
            self._set_health(node, Health.LEADERLESS, node.leaderless_problem)

    def report_unserved(self, node: N, started_s: float) -> None:
        """Record that a call has waited in vain. A node can know a leader and serve nothing, if it is far behind."""
        if node.health is Health.HEALTHY:
            node.unserved_since_s = min(node.unserved_since_s, max(started_s, node.served_at_s))
            now_s = asyncio.get_running_loop().time()
            if now_s - node.unserved_since_s >= MAX_UNSERVED_S:
                node.demoted_until_s = now_s + DEMOTION_S
                self.report_failure(node, f"no call has succeeded for {MAX_UNSERVED_S:g} s")

    async def leave_full_node(self, node: N, deadline_s: float = inf) -> bool:
        """Look for an alternative to a node that has no space for a write. Return whether another one is `current`.

        The node stays healthy, because it passes its probes and serves reads and deletions.
        """
        loop = asyncio.get_running_loop()
        node.avoided_until_s = loop.time() + AVOID_FULL_NODE_S
        for other in sorted(self.nodes, key=self.rank):
            if self.current is node and other.avoided_until_s <= loop.time() < deadline_s:
                probe = self.probe(other)
                await asyncio.wait([probe], timeout=min(SILENCE_TICKS * TICK_S, deadline_s - loop.time()))
                if not probe.done() or probe.cancelled() or other.health is not Health.HEALTHY:
                    other.avoided_until_s = loop.time() + AVOID_FULL_NODE_S
                elif self.current is node:
                    self._log.info("moving from %s to %s: no space for a write", node.name, other.name)
                    self.move_to(other)
        return self.current is not node

    def move_to(self, node: N) -> None:
        """Make a node `current`. Attempts on the previous node continue while that is healthy."""
        previous, self.current, self._alternative = self.current, node, None
        if previous is not None and previous is not node and previous.problem:
            self._log.warning("failing over from %s to %s: %s", previous.name, node.name, previous.problem)
        self._on_current_changed()

    @property
    def have_all_failed(self) -> bool:
        """Whether every address of every node has been tried, and none responds."""
        return all(node.health is Health.FAILED and not node.has_untried_address for node in self.nodes)

    def describe(self, request_problems: Mapping[N, str] | None = None) -> str:
        """Name the nodes that were tried, for an error message. Each has its own problem, or that of one request."""
        tried = []
        for node in self.nodes:
            if node.health is not Health.UNKNOWN or node in self._probes:
                default = "reachable" if node.health is Health.HEALTHY else "no response"
                tried.append(f"{node.name} ({node.problem or (request_problems or {}).get(node, default)})")
        return f"tried {', '.join(tried) or 'no node yet'}"

    # --- probes ------------------------------------------------------------------------------

    def probe(self, node: N) -> asyncio.Task[None]:
        """Start to update a node's health, or return its probe in flight. Wait for the task with `asyncio.wait`."""
        task = self._probes.get(node)
        if task is None or task.done():
            node.has_unanswered_attempt = False
            node.ticks_since_probe = node.silent_ticks = 0
            task = self._probes[node] = asyncio.create_task(self._run_probe(node))
            if self.is_closed:
                task.cancel()
            self._start_timer()
        return task

    async def _run_probe(self, node: N) -> None:
        probe, now_s = node.probe, asyncio.get_running_loop().time()
        is_only_choice = all(other is node or other.health is Health.FAILED for other in self.nodes)
        if is_only_choice and node.health is Health.LEADERLESS and now_s >= self._redial_at_s:
            probe, self._redial_at_s = node.probe_new_connection, now_s + REDIAL_INTERVAL_S
        try:
            health, problem = (Health.HEALTHY, "") if await probe() else (Health.LEADERLESS, node.leaderless_problem)
        except OSError as error:
            health, problem = Health.FAILED, str(error) or "no response"
        if self._probes.get(node) is asyncio.current_task():
            del self._probes[node]
            if health is Health.FAILED or not self.awaits_better_node(node):
                self._set_health(node, health, problem, is_confirmed=True)
                self._move_if_better(node)

    def _cancel_probe(self, node: N) -> None:
        if (task := self._probes.pop(node, None)) is not None:
            task.cancel()

    def _start_timer(self) -> None:
        if self._timer is None and not self.is_closed:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(TICK_S, self._tick, loop.time())

    def _tick(self, previous_tick_s: float) -> None:
        self._timer = None
        for node in self.nodes:
            node.ticks_since_probe += 1
            if node in self._probes:
                self._count_silence(node, previous_tick_s)
            elif node is self.current and node.health is Health.FAILED:
                node.has_unanswered_attempt = False  # The search probes this node, after the others.
            elif _is_probe_due(node, previous_tick_s):
                self.probe(node)
            if node.attempts or node.has_unanswered_attempt or node in self._probes or self._is_searching():
                self._start_timer()
            elif node is not self.current:
                node.on_unused()
            if node.attempts and node.problem:
                self.start_search()
        self._abandon_attempts()

    def _count_silence(self, node: N, previous_tick_s: float) -> None:
        node.silent_ticks = 0 if node.last_received_s > previous_tick_s else node.silent_ticks + 1
        # Only a probe clears a problem, so data on other connections must not keep a lost probe in flight.
        waited_ticks = node.ticks_since_probe if node.problem else node.silent_ticks
        if node.silent_ticks >= SILENCE_TICKS:
            self._set_health(node, Health.FAILED, "no response", is_confirmed=True)
        if waited_ticks >= PROBE_TIMEOUT_TICKS:
            self._ruled_out.add(node)
            self._cancel_probe(node)

    # --- decisions ---------------------------------------------------------------------------

    def _set_health(self, node: N, health: Health, problem: str, *, is_confirmed: bool = False) -> None:
        previous, node.health, node.problem = node.health, health, problem
        node.is_confirmed = is_confirmed or (node.is_confirmed and health is previous)
        if node is self.current and previous is Health.HEALTHY:
            self._ruled_out.clear()
        if problem:
            self._ruled_out.add(node)
        else:
            self._ruled_out.discard(node)
        if health is not previous:
            # Time that calls spent waiting for an election does not count. A node whose probes just arrive late
            # alternates between these two states, however, and must not start anew each time.
            if not (is_confirmed and {previous, health} == {Health.HEALTHY, Health.FAILED}):
                node.on_served()
            if problem:
                self._log.info("cannot use %s: %s", node.name, problem)
            if node is self.current:
                self._on_current_changed()
            if health is Health.FAILED and previous >= Health.LEADERLESS and self._on_failed is not None:
                self._on_failed(node)

    def _on_current_changed(self) -> None:
        assert self.current is not None
        if self.current.health is Health.HEALTHY:
            self._alternative = None
            if self._search_task is not None:
                self._search_task.cancel()
                self._search_task = None
        else:
            self._redial_at_s = asyncio.get_running_loop().time() + REDIAL_INTERVAL_S
            self.start_search()
        # The caller may be inside an attempt, and must not cancel its own task.
        asyncio.get_running_loop().call_soon(self._abandon_attempts)
        self._wake_waiters()

    def rank(self, node: N) -> float:
        """Return a sort key that puts the recently demoted nodes last, in the order in which the client left them."""
        is_recent = node.demoted_until_s + DEMOTION_MEMORY_S > asyncio.get_running_loop().time()
        return node.demoted_until_s if is_recent else -inf

    def awaits_better_node(self, node: N) -> bool:
        """Return whether a failover in progress must ignore a node, because one with a better `rank` may still respond.

        Otherwise, the fastest probe would win, and the client could alternate between nearby nodes that serve nothing.
        """
        current, rank = self.current, self.rank(node)
        if current is None or current.health is Health.HEALTHY or rank == -inf:
            return False
        is_in_use = node is current and node.health is Health.LEADERLESS
        return not is_in_use and any(other not in self._ruled_out and self.rank(other) < rank for other in self.nodes)

    def _move_if_better(self, probed: N) -> None:
        current, alternative = self.current, self._alternative
        if current is None or current.health < Health.LEADERLESS:
            if probed.health >= Health.LEADERLESS:
                self.move_to(probed)
        elif current.health is Health.LEADERLESS:
            if probed.health is Health.HEALTHY:
                # If an election has just ended, the current node knows the leader too.
                self._alternative = probed
                self.probe(current)
            elif probed is current and alternative is not None and alternative.health is Health.HEALTHY:
                self.move_to(alternative)

    def _abandon_attempts(self) -> None:
        """Interrupt the attempts that their node cannot serve, provided that `current` can."""
        if self.current is None:
            return
        now_s = asyncio.get_running_loop().time()
        for node in self.nodes:
            if not node.problem:
                continue
            for attempt in node.attempts:
                required = Health.HEALTHY if attempt.needs_leader else Health.LEADERLESS
                may_end = attempt.can_repeat or (node.is_confirmed and now_s - attempt.started_s >= OUTCOME_WAIT_S)
                if may_end and node.health < required <= self.current.health:
                    attempt.abandon()

    def start_search(self) -> None:
        """Look for a better node in the background, unless `current` is healthy."""
        is_needed = self.current is None or self.current.health is not Health.HEALTHY
        if is_needed and not self._is_searching() and not self.is_closed:
            self._search_task = asyncio.create_task(self._search())

    def _is_searching(self) -> bool:
        return self._search_task is not None and not self._search_task.done()

    async def _search(self) -> None:
        """Probe all nodes in turn while the client is in use. This is cancelled as soon as `current` is healthy."""
        if self.current is not None and self.current.health is Health.LEADERLESS:
            # A short election should not make every client connect to every node.
            await asyncio.sleep(STAGGER_S)
            await asyncio.wait([self.probe(self.current)], timeout=STAGGER_S)
        backoff = RetryDelays(0.1, 0.4, self.random)
        while True:
            start = self.nodes.index(self.current) + 1 if self.current in self.nodes else 0
            for node in sorted(self.nodes[start:] + self.nodes[:start], key=lambda each: each.health is Health.FAILED):
                if node in self.nodes and (node not in self._probes or node.ticks_since_probe == 0):
                    await asyncio.wait([self.probe(node)], timeout=STAGGER_S)
            await backoff.sleep()
            if not self._waiters and not any(node.attempts for node in self.nodes):
                return

    def _wake_waiters(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)


def _is_probe_due(node: Node, previous_tick_s: float) -> bool:
    if node.ticks_since_probe < REQUEST_PROBE_TICKS:
        return False
    is_stream_due = node.ticks_since_probe >= STREAM_PROBE_TICKS
    return node.has_unanswered_attempt or any(
        is_stream_due if attempt.is_stream else attempt.started_s <= previous_tick_s for attempt in node.attempts
    )

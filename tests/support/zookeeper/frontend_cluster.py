"""An in-process cluster of ZooKeeper frontends that share one log, without consensus, peer connections or disks.

`Cluster` applies the commands that any node submits to all stores in the same order, one batch per event loop
iteration. It also gives tests controls that a real group lacks: they can pause the log, lose or reject pending
commands, move the leadership, and isolate a node from peer messages.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Leadership, Role
from quorate.lab.simulation.runtime.scheduler import Simulation
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import AuditSink, FrontendConfig, RejectReason
from quorate.services.settings import ClientLimits
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.services.zookeeper.server.write_batcher import PendingExpiry
from quorate.services.zookeeper.store.commands import expire_session
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.fake_groups import FakeGroupBase
from tests.support.node.status_documents import group_status

T = TypeVar("T")

LOG = logging.getLogger("tests.zookeeper.harness")
TICK_S = 0.05
SESSION_TIMEOUTS = ZooKeeperConfig(min_session_timeout_ms=1_000)


class Submission(NamedTuple):
    """A batch of commands that a node has submitted and that has not been applied yet."""

    node_id: int
    commands: list[bytes]
    waiters: list[Any]
    term: int | None


class FakeGroup(FakeGroupBase):
    """One node's implementation of `quorate.services.api.Group`, which delegates to the `Cluster`."""

    def __init__(self, cluster: Cluster, node_id: int) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.random: RandomSource = random.Random(node_id)
        self.leadership = cluster.leadership_of(node_id)
        self.submissions = 0

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.submissions += 1
        self.cluster.submit(self.node_id, list(commands), list(waiters), term)

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self.cluster.read_index(callback)

    def on_not_admitted(self, waiters: Sequence[Any], reason: RejectReason) -> None:
        self.cluster.nodes[self.node_id].frontend.on_rejected(waiters, reason)

    def send_message(self, node: int, message: bytes) -> None:
        self.cluster.send_message(self.node_id, node, message)

    def quorum_contact_ms(self) -> int | None:
        if not self.leadership.ready:
            return None
        return self.now_ms() - self.cluster.contact_age_ms

    def now_ms(self) -> int:
        return int(self.cluster.loop.time() * 1000)

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.now_ms()

    def describe(self) -> GroupStatus:
        others = [node for node in self.cluster.nodes if node != self.node_id]
        return group_status(voters=[self.node_id, *others], learners=[], caught_up=others, snapshot_bytes=0)


class Node:
    """The store, group and frontend of one node."""

    def __init__(self, cluster: Cluster, node_id: int, config: FrontendConfig) -> None:
        self.store = ZooKeeperStore()
        self.group = FakeGroup(cluster, node_id)
        self.frontend = ZooKeeperFrontend(self.store, self.group, config, SESSION_TIMEOUTS)

    @property
    def port(self) -> int:
        return self.frontend.listener.port

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"


class Cluster:
    """A set of ZooKeeper frontends whose shared log is controlled by the test.

    Create it on the event loop that will run it. `async with` starts and stops the frontends.
    """

    def __init__(
        self, size: int = 1, *, audit: AuditSink | None = None, lease_margin_ms: int = 800, **limits: int
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.leader: int | None = 1
        self.term = 1
        self.contact_age_ms = 0
        self.held = False
        self.isolated: set[int] = set()
        self.errors: list[BaseException] = []
        """Exceptions raised by the frontends. Each one is a bug."""
        self.batches = 0
        self._log: list[Submission] = []
        self._read_callbacks: list[Callable[[bool], None]] = []
        self._apply_scheduled = False
        self._apply_in_progress: Iterator[None] | None = None
        self._hold_when: Callable[[], bool] = lambda: False
        self.nodes: dict[int, Node] = {}
        for node_id in range(1, size + 1):
            self.nodes[node_id] = Node(
                self,
                node_id,
                FrontendConfig("127.0.0.1", 0, "127.0.0.1:9", ClientLimits(**limits), lease_margin_ms, audit=audit),
            )

    async def __aenter__(self) -> Cluster:
        self.loop.set_exception_handler(self._record_error)
        for node in self.nodes.values():
            await node.frontend.start()
            await node.frontend.open()
        self.set_leader(self.leader)
        self._ticker = self.loop.call_later(TICK_S, self._tick)
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._ticker.cancel()
        for node in self.nodes.values():
            await node.frontend.stop()
        if exc[0] is None:
            assert not self.errors, self.errors

    @property
    def endpoints(self) -> list[str]:
        return [node.endpoint for node in self.nodes.values()]

    # --- test controls -----------------------------------------------------------------------

    def set_leader(self, leader: int | None) -> None:
        """Start a new term with this node as the leader, or with no leader if `leader` is None."""
        self.leader = leader
        self.term += 1
        for node_id, node in self.nodes.items():
            node.group.leadership = self.leadership_of(node_id)
            node.frontend.on_leadership_change(node.group.leadership)

    def transfer_leadership(self, leader: int) -> None:
        """Transfer the leadership to this node.

        Pending commands go to the new leader, unless they are bound to a term.
        """
        pending = self._take_pending()
        self.set_leader(leader)
        for submission in pending:
            if submission.term is None:
                self._log.append(submission)
            else:
                self.nodes[submission.node_id].frontend.on_rejected(submission.waiters, RejectReason.NO_LEADER)

    def hold(self) -> None:
        """Stop applying commands until `release` is called."""
        self.held = True

    @contextmanager
    def pending_delayed(self) -> Iterator[None]:
        """Keep the pending commands out of the log during the block, so that later commands overtake them."""
        delayed = self._take_pending()
        yield
        self._log[:0] = delayed

    async def stall(self, duration_s: float) -> None:
        """Skip all ticks for `duration_s` and then tick at once, as a process does after it was paused."""
        self._ticker.cancel()
        await asyncio.sleep(duration_s)
        self._tick()

    def hold_when(self, condition: Callable[[], bool]) -> None:
        """Stop applying commands once `condition` is true after a call to a store, possibly mid-command."""
        self._hold_when = condition

    def release(self) -> None:
        self.held = False
        self._hold_when = lambda: False
        self._schedule()

    def lose_pending(self) -> None:
        """Discard all pending commands and report their outcome as unknown."""
        for submission in self._take_pending():
            self.nodes[submission.node_id].frontend.on_outcome_unknown(submission.waiters)
        self.reject_pending(RejectReason.NO_LEADER)

    def reject_pending(self, reason: RejectReason) -> None:
        for submission in self._take_pending():
            self.nodes[submission.node_id].frontend.on_rejected(submission.waiters, reason)
        for node in self.nodes.values():
            node.group.admission.reject_queued(reason)

    def expire(self, session: int) -> None:
        """Submit the expiry of a session, as if it had timed out on the leader."""
        epoch = self.nodes[1].store.sessions[session].epoch
        self.submit(1, [expire_session(session, epoch)], [PendingExpiry(session)])

    def abort_connections(self) -> None:
        for node in self.nodes.values():
            for connection in list(node.frontend.connections):
                connection.transport.abort()

    # --- called by FakeGroup -------------------------------------------------------------------

    def leadership_of(self, node_id: int) -> Leadership:
        is_leader = node_id == self.leader
        return Leadership(Role.LEADER if is_leader else Role.FOLLOWER, self.leader, self.term, is_leader)

    def submit(self, node_id: int, commands: list[bytes], waiters: list[Any], term: int | None = None) -> None:
        self._log.append(Submission(node_id, commands, waiters, term))
        self._schedule()

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self._read_callbacks.append(callback)
        self._schedule()

    def send_message(self, sender: int, receiver: int, message: bytes) -> None:
        if sender not in self.isolated and receiver not in self.isolated:
            self.loop.call_soon(self._call_guarded, self.nodes[receiver].frontend.on_message, sender, message)

    def _schedule(self) -> None:
        if not self._apply_scheduled:
            self._apply_scheduled = True
            self.loop.call_soon(self._apply)

    def _take_pending(self) -> list[Submission]:
        log, self._log = self._log, []
        for submission in log:
            self.nodes[submission.node_id].group.release(submission.waiters)
        return log

    def _apply(self) -> None:
        self._apply_scheduled = False
        if self.held:
            return
        self._apply_in_progress = self._apply_in_progress or self._apply_steps()
        for _ in self._apply_in_progress:
            self.held = self._hold_when()
            # Yield to the event loop between the steps of a long command, as a real group does.
            self._schedule()
            return
        self._apply_in_progress = None
        if self._log or self._read_callbacks:
            self._schedule()

    def _apply_steps(self) -> Iterator[None]:
        time_ms = next(iter(self.nodes.values())).group.wall_ms()
        read_callbacks, self._read_callbacks = self._read_callbacks, []
        for submitter, commands, waiters, _ in self._take_pending():
            self.batches += 1
            for node_id, node in self.nodes.items():
                start = 0
                while start < len(commands):
                    results = node.store.apply(commands[start:], time_ms)
                    local_waiters = waiters[start : start + len(results)] if node_id == submitter else None
                    start += len(results)
                    if results:
                        self._call_guarded(node.frontend.on_applied, results, local_waiters)
                    if start < len(commands):
                        yield
        for callback in read_callbacks:
            self._call_guarded(callback, self.leader is not None)
        for node in self.nodes.values():
            self._call_guarded(node.group.admission.flush)

    def _tick(self) -> None:
        for node in self.nodes.values():
            self._call_guarded(node.frontend.tick, node.group.now_ms())
            self._call_guarded(node.group.admission.flush)
        self._ticker = self.loop.call_later(TICK_S, self._tick)

    def _call_guarded(self, call: Callable[..., None], *args: Any) -> None:
        try:
            call(*args)
        except Exception as error:
            self._record_error(self.loop, {"exception": error, "message": str(error)})

    def _record_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        LOG.error("%s", context, exc_info=context.get("exception"))
        self.errors.append(context.get("exception") or RuntimeError(context["message"]))


class ClusterThread:
    """Runs a `Cluster` on an event loop in a separate thread, for blocking clients such as kazoo."""

    def __init__(self, size: int = 1, **limits: Any) -> None:
        self._size = size
        self._limits = limits
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.cluster: Cluster

    def __enter__(self) -> ClusterThread:
        self._thread.start()
        self.cluster = self.run(self._open())
        return self

    def __exit__(self, *exc: object) -> None:
        self.run(self.cluster.__aexit__(*exc))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def hosts(self) -> str:
        return ",".join(self.cluster.endpoints)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(30)

    def call(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function` on the cluster's thread and return its result."""

        async def work() -> T:
            return function(*args)

        return self.run(work())

    async def _open(self) -> Cluster:
        return await Cluster(self._size, **self._limits).__aenter__()


def on_simulated_loop(work: Callable[[], Coroutine[Any, Any, T]], seed: int = 1) -> T:
    """Run `work` to completion in simulated time, on a single simulated machine."""
    simulation = Simulation(seed)
    machine = simulation.boot("127.0.0.1")

    async def main() -> T:
        return await work()

    return simulation.run(machine, main())

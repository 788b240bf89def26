"""Decides when a submitted command may enter the log, so that one client's writes cannot delay everyone else's.

Every write waits for all earlier entries of the log, on every node. The controller therefore limits the cost that this
node has in flight, and queues the rest by *flow*, usually a client connection. A flow's commands are admitted in FIFO
order, and flows share the capacity by deficit round-robin (Shreedhar and Varghese, 1996).

Commands are divided into four *lanes*, so that a cheap command never waits in the queue for another flow's expensive
one. All lanes work alike, and a flow waits in the lane of its oldest command:

- *Plain* commands are small and have no `Cost`. While nothing is queued, a whole batch is admitted at once.
- *Compound* commands are small on the wire but have many operations. A transaction of 2 KB may put 128 keys.
- *Large* commands also wait until all nodes have applied the previous large one (`ApplyLagGate`).
- *Scans* are also rate-limited. A transaction of 50 bytes may compare 100,000 versions.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import Final

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.token_bucket import TokenBucket
from quorate.consensus.api.replica import NodeId, Replica
from quorate.node.replication.group_host import GroupDriver, PeerProgress
from quorate.node.replication.messages import Batch
from quorate.services.api import Cost, CostFunction, Flows, RejectReason, Waiter

LARGE_COMMAND_BYTES: Final = 32 << 10
"""A command of at least this size is large. It is also the cost that a flow may have admitted in each round."""
OPERATION_COST: Final = 512
"""Cost is measured in bytes. Applying one operation takes about as long as replicating this many."""
WINDOW: Final = 512 << 10
"""The cost that a lane may have in flight. It is half a log entry, or operations for about five milliseconds. A more
expensive command is admitted alone.
"""
BACKLOG_BYTES: Final = 16 * WINDOW
"""The window of the plain lane, which must fill the link to a distant leader. While more than this is queued, the flows
with queued commands are backlogged. A small memory budget lowers that threshold.
"""
QUEUED_OVERHEAD_BYTES: Final = 1 << 10
"""Added to the size of a queued command, to cover its waiter and the client's call."""
COMMAND_OVERHEAD_BYTES: Final = 32
"""Added to the size of a command in flight, so that the number of tiny commands is bounded too."""
SCANNED_PER_MS: Final = 100
"""The refill rate of the token bucket for scans. A slow CPU then spends about a fifth of its time on one node's."""
SCAN_BURST: Final = 100 * SCANNED_PER_MS
MAX_APPLY_WAIT_MS: Final = 250
"""The maximum time to wait for slow nodes to apply a large command."""


class _Lane:
    """The cost in flight for one class of commands, and the flows whose oldest command waits for it to fall."""

    def __init__(self, window: int) -> None:
        self.window = window
        self.in_flight_cost = 0
        self.flows: OrderedDict[_Flow, None] = OrderedDict()
        """The waiting flows. The first one is being served."""

    def has_room(self, cost: int) -> bool:
        return not self.in_flight_cost or self.in_flight_cost + cost <= self.window


class Charge:
    """The part of a lane's window that admitted commands occupy until `AdmissionController.release`."""

    def __init__(self, lane: _Lane, cost: int) -> None:
        self.lane = lane
        self.cost = cost


class _Command:
    """A command that is being admitted individually."""

    def __init__(
        self, data: bytes, waiter: Waiter, term: int | None, flows: Flows, charge: Charge, scanned: int
    ) -> None:
        self.data = data
        self.waiter = waiter
        self.term = term
        self.flows = flows
        self.charge = charge
        self.scanned = scanned


class _Flow:
    """The queued commands of one flow. It exists only while there are any."""

    def __init__(self, key: Hashable) -> None:
        self.key = key
        self.queue: deque[_Command] = deque()
        self.queued_bytes = 0
        self.deficit = LARGE_COMMAND_BYTES
        """The cost that the flow may still have admitted before the next flow is served."""


class AdmissionController:
    """Admits a group's submitted commands in FIFO order within each flow, and fairly between flows.

    `submit` reports no outcome to the frontend, not even that the queue is full. The next `flush` does.
    """

    def __init__(
        self,
        admit: Callable[[Sequence[bytes], Sequence[Waiter], int | None, Charge], None],
        on_rejected: Callable[[Sequence[Waiter], RejectReason], None],
        may_admit_large: Callable[[], bool],
        now_ms: Callable[[], int],
        budget: MemoryBudget,
    ) -> None:
        """Create a controller.

        Args:
            admit: Receives admitted commands with their waiters, term and charge. It must keep them in order, and
                call `reject_queued` if it fails one, because the queued commands may follow that one in their flow.
            on_rejected: Receives the waiters of commands that will never be admitted.
            may_admit_large: Returns whether the previous large command has been applied everywhere.
            now_ms: The monotonic clock.
        """
        self._admit = admit
        self._on_rejected = on_rejected
        self._may_admit_large = may_admit_large
        self._now_ms = now_ms
        self._plain = _Lane(BACKLOG_BYTES)
        self._compound = _Lane(WINDOW)
        self._large = _Lane(WINDOW)
        self._scans = _Lane(WINDOW)
        self._lanes = [self._plain, self._compound, self._scans, self._large]
        self._flows: dict[Hashable, _Flow] = {}
        self._overflow: dict[Hashable, list[Waiter]] = {}
        """The commands that found the queue full, by flow. Until the frontend has been told, the flow's later commands
        are added too, because admitting them would leave a gap.
        """
        self._deferred: dict[Hashable, dict[Callable[[], None], None]] = {}
        """The callbacks of `defer_if_backlogged`, by flow."""
        self._scan_budget = TokenBucket(SCAN_BURST, 1000 * SCANNED_PER_MS)
        self.budget = budget
        """Limits `queued_bytes`."""
        self.queued_bytes = 0
        self.queued_cost = 0

    def in_flight_cost(self) -> int:
        return sum([lane.in_flight_cost for lane in self._lanes])

    def needs_flush(self) -> bool:
        """Return whether any command or callback is waiting for `flush`."""
        return bool(self._flows) or bool(self._overflow) or bool(self._deferred)

    def submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Waiter],
        term: int | None,
        flows: Flows,
        cost: CostFunction | None,
    ) -> bool:
        """Admit or queue commands, and return whether all were admitted. See `Group.submit`."""
        assert len(commands) == len(waiters) > 0
        if cost is None:
            return self._submit_run(commands, waiters, term, flows)
        all_admitted, start = True, 0
        for index, data in enumerate(commands):
            work = cost(data)
            if work is not None:
                if start < index:
                    all_admitted &= self._submit_run(commands[start:index], waiters[start:index], term, flows)
                all_admitted &= self._submit_one(self._classify(data, waiters[index], term, flows, work))
                start = index + 1
        if start < len(commands):
            all_admitted &= self._submit_run(commands[start:], waiters[start:], term, flows)
        return all_admitted

    def _submit_run(self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None, flows: Flows) -> bool:
        """Submit commands that have no `Cost`. The fast path admits them as one batch."""
        size_bytes, plain = sum(map(len, commands)), self._plain
        batch_cost = size_bytes + COMMAND_OVERHEAD_BYTES * len(commands)
        if (
            not plain.flows
            and plain.in_flight_cost + batch_cost <= plain.window
            and (size_bytes < LARGE_COMMAND_BYTES or max(map(len, commands)) < LARGE_COMMAND_BYTES)
            and not (flows.is_ordered and self._is_any_waiting(waiters, flows))
        ):
            plain.in_flight_cost += batch_cost
            self._admit(commands, waiters, term, Charge(plain, batch_cost))
            return True
        all_admitted = True
        for data, waiter in zip(commands, waiters, strict=True):
            all_admitted &= self._submit_one(self._classify(data, waiter, term, flows, None))
        return all_admitted

    def _is_any_waiting(self, waiters: Sequence[Waiter], flows: Flows) -> bool:
        if not self._flows and not self._overflow:
            return False
        return any(key in self._flows or key in self._overflow for key in map(flows.flow_of, waiters))

    def _submit_one(self, command: _Command) -> bool:
        key, lane = command.flows.flow_of(command.waiter), command.charge.lane
        may_overtake = lane is self._plain and not command.flows.is_ordered
        must_follow = not may_overtake and (key in self._flows or key in self._overflow)
        if must_follow or lane.flows or not self._is_admissible(command):
            self._enqueue(key, command)
            return False
        self._admit_one(command)
        return True

    def _classify(self, data: bytes, waiter: Waiter, term: int | None, flows: Flows, work: Cost | None) -> _Command:
        cost, scanned, lane = len(data) + COMMAND_OVERHEAD_BYTES, 0, self._plain
        if work is not None:
            cost, scanned, lane = cost + work.operations * OPERATION_COST, work.scanned, self._compound
        if scanned:
            lane = self._scans
        elif len(data) >= LARGE_COMMAND_BYTES:
            lane = self._large
        # The cap bounds the number of rounds that a flow needs to save up for one command.
        return _Command(data, waiter, term, flows, Charge(lane, min(cost, WINDOW)), scanned)

    def _enqueue(self, key: Hashable, command: _Command) -> None:
        """Queue a command, unless its flow would leave less room than it already uses.

        One flow can thus fill only half of the queue, and a flow that has nothing queued is the last to be rejected
        (the dynamic threshold of Choudhury and Hahne, 1998).
        """
        size_bytes, flow = len(command.data) + QUEUED_OVERHEAD_BYTES, self._flows.get(key)
        free_bytes = self.budget.limit_bytes - self.budget.used_bytes - size_bytes
        if key in self._overflow or free_bytes < (0 if flow is None else flow.queued_bytes):
            self._overflow.setdefault(key, []).append(command.waiter)
            return
        if flow is None:
            flow = self._flows[key] = _Flow(key)
            command.charge.lane.flows[flow] = None
        flow.queue.append(command)
        flow.queued_bytes += size_bytes
        self._add_queued_bytes(size_bytes)
        self.queued_cost += command.charge.cost

    def _add_queued_bytes(self, delta_bytes: int) -> None:
        self.queued_bytes += delta_bytes
        self.budget.charge(delta_bytes)

    def _dequeue(self, flow: _Flow) -> None:
        """Remove a flow's oldest command, and move the flow to the lane of its next one."""
        command = flow.queue.popleft()
        size_bytes = len(command.data) + QUEUED_OVERHEAD_BYTES
        flow.queued_bytes -= size_bytes
        self._add_queued_bytes(-size_bytes)
        self.queued_cost -= command.charge.cost
        lane = command.charge.lane
        if not flow.queue:
            del lane.flows[flow]
            del self._flows[flow.key]
        elif flow.queue[0].charge.lane is not lane:
            del lane.flows[flow]
            flow.queue[0].charge.lane.flows[flow] = None
            flow.deficit = LARGE_COMMAND_BYTES

    def _is_admissible(self, command: _Command) -> bool:
        if not command.charge.lane.has_room(command.charge.cost):
            return False
        if command.scanned:
            self._scan_budget.refill(self._now_ms() / 1000)
            if self._scan_budget.tokens <= 0:
                return False
        return len(command.data) < LARGE_COMMAND_BYTES or self._may_admit_large()

    def _admit_one(self, command: _Command) -> None:
        command.charge.lane.in_flight_cost += command.charge.cost
        self._scan_budget.consume(command.scanned)
        self._admit([command.data], [command.waiter], command.term, command.charge)

    def release(self, charges: Sequence[Charge]) -> None:
        """Free the window of commands that are being applied or have failed. The next `flush` fills it again."""
        for charge in charges:
            charge.lane.in_flight_cost -= charge.cost

    def flush(self) -> None:
        """Reject the commands that found the queue full, admit those that now fit, and resume deferred flows."""
        if self._overflow:
            overflow, self._overflow = self._overflow, {}
            self._on_rejected([waiter for waiters in overflow.values() for waiter in waiters], RejectReason.OVERLOADED)
        while self._flows and any([self._serve(lane) for lane in self._lanes]):  # noqa: C419 - serve every lane
            pass  # A flow may have moved to a lane that was already served.
        self._resume_deferred()

    def _serve(self, lane: _Lane) -> bool:
        """Run deficit round-robin until the next command does not fit. Return whether any command was dequeued."""
        has_dequeued = False
        while lane.flows:
            flow = next(iter(lane.flows))
            command = flow.queue[0]
            if flow.deficit < command.charge.cost:
                flow.deficit += LARGE_COMMAND_BYTES
                lane.flows.move_to_end(flow)
                continue
            if not self._drop_if_withdrawn(flow):
                if not self._is_admissible(command):
                    break  # Serving a cheaper command instead could starve this one.
                flow.deficit -= command.charge.cost
                self._dequeue(flow)
                self._admit_one(command)
            has_dequeued = True
        return has_dequeued

    def _drop_if_withdrawn(self, flow: _Flow) -> bool:
        command = flow.queue[0]
        if command.flows.recheck(command.data, command.waiter):
            return False
        self._dequeue(flow)
        return True

    def drop_withdrawn(self) -> None:
        """Free the oldest commands of each flow if their clients are gone, because their turn may be seconds away."""
        for flow in list(self._flows.values()):
            while flow.queue and self._drop_if_withdrawn(flow):
                pass

    def reject_queued(self, reason: RejectReason) -> None:
        """Reject all commands that have not been admitted."""
        waiters = [command.waiter for flow in self._flows.values() for command in flow.queue]
        waiters += [waiter for overflow in self._overflow.values() for waiter in overflow]
        self._flows, self._overflow = {}, {}
        self._add_queued_bytes(-self.queued_bytes)
        self.queued_cost = 0
        for lane in self._lanes:
            lane.flows.clear()
        if waiters:
            self._on_rejected(waiters, reason)
        self._resume_deferred()

    def defer_if_backlogged(self, flow: Hashable, resume: Callable[[], None]) -> bool:
        """See `Group.defer_if_backlogged`."""
        if self.queued_bytes <= self._backlog_bytes() or flow not in self._flows:
            return False
        self._deferred.setdefault(flow, {})[resume] = None
        return True

    def _backlog_bytes(self) -> int:
        """Return the threshold for backpressure, which must begin well before the queue rejects commands."""
        return min(BACKLOG_BYTES, self.budget.limit_bytes // 8)

    def _resume_deferred(self) -> None:
        has_drained = self.queued_bytes < self._backlog_bytes() // 2
        for key in [key for key in self._deferred if has_drained or key not in self._flows]:
            for resume in self._deferred.pop(key):
                resume()


class ApplyLagGate:
    """Delays the submitting node's next large command until connected voters apply its last one, or a timeout.

    A client gets its response as soon as its own node has applied the command. If it could send the next large command
    immediately, slower nodes would build up a growing backlog, and the writes of their clients would queue behind all
    of it. Each node that applies a large command therefore notifies the node where the command originated.
    """

    def __init__(
        self, group_id: int, node_id: NodeId, replica: Replica, driver: GroupDriver, peers: PeerProgress
    ) -> None:
        self._group_id = group_id
        self._node_id = node_id
        self._replica = replica
        self._driver = driver
        self._peers = peers
        self._awaited_index = 0
        """The index of the last entry with a large command from this node, or 0 if there is nothing to wait for."""
        self._deadline_ms = 0

    def before_apply(self, index: int, batches: Sequence[Batch]) -> list[NodeId]:
        """Record an entry that is about to be applied, and return the other nodes that have large commands in it.

        Pass the result to `notify_applied` once the entry has been applied.
        """
        origins = [batch.origin for batch in batches if max(map(len, batch.commands), default=0) >= LARGE_COMMAND_BYTES]
        if self._node_id in origins:
            self._awaited_index = index
            self._deadline_ms = self._driver.now_ms() + MAX_APPLY_WAIT_MS
        return [origin for origin in origins if origin != self._node_id]

    def notify_applied(self, origins: Sequence[NodeId]) -> None:
        """Notify the nodes that submitted large commands that their entry has been applied here."""
        for origin in origins:
            self._peers.send_applied_indexes(origin)

    def is_open(self, applied_index: int) -> bool:
        """Return whether this node has applied its last large command, and all connected voters have or timed out."""
        if 0 < self._awaited_index <= applied_index:
            voters = self._replica.configuration().voters
            timed_out = self._driver.now_ms() >= self._deadline_ms
            if timed_out or self._peers.have_applied(self._group_id, self._awaited_index, voters):
                self._awaited_index = 0
        return not self._awaited_index

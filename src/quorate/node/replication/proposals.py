"""From submitted commands to entries, and back to the waiters: the leader's and the followers' half.

A batch is proposed or forwarded once, never again: whether a write that was under way when
its leader was lost has happened cannot be known here.  Its waiters are told so (`lost`),
and with them every command still pending on this node is refused, so that a client's
later write never overtakes an earlier one that is in doubt.

Forwarded batches keep their order because they travel on one connection, which the end of
the connection or of the leadership ends for all of them: a leader takes a batch only in
the very generation that the follower meant.

Some commands hold in one leadership only: that a session has ended is for the leader to say
whose clock found it so, and the next one may have prolonged it since.  They are submitted with
the generation, wait as others do, and are refused, not forwarded, once that is over.

Large batches are entries of their own.  One waits until nothing else is under way, on the leader and on the follower
that forwards it, and small batches of other nodes go before it.  Otherwise everybody would wait until each node had
written all large values that clients send at a time.

A leader that hands over asks everybody, itself included, to *hold*: new commands wait, and
what is under way is answered first.  So nothing is in doubt when the leadership changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.consensus.api.replica import Leadership, NodeId, Propose, Refusal, Role
from quorate.net.peer.connection import Direction
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import (
    Batch,
    Forward,
    ForwardRefused,
    Held,
    Hold,
    HoldEnded,
    Payload,
    PayloadCodec,
)
from quorate.services.api import Refused, Waiter

MAX_ENTRY_BYTES = 1 << 20
"""Commands of one entry, unless a single command is larger.  Bounds what one append or one apply stops."""
LARGE_BYTES = MAX_ENTRY_BYTES // 2
"""A batch from here on is an entry of its own, and waits until nothing is under way: smaller ones come in between."""
UNDER_WAY_BYTES = 2 << 20
"""While so much is under way, everything waits for it ..."""
BYTES_PER_MS = 50 << 10
"""... but no longer than most disks and links take: with distant peers entries follow one another uncommitted."""
MAX_ENTRY_COMMANDS = 1024
"""More commands than this become several entries of one block, so that applying one stops the loop only for
milliseconds.  Smaller entries were slower: a client's replies then leave in several writes (docs/performance.md)."""
GATHERING_COMMANDS = 32
"""While an entry of at least so many commands is under way, those that come gather for the next one ..."""
GATHERING_MS = 4
"""... but no longer than this: with distant peers entries follow one another before they are committed."""
MAX_WAITING_BYTES = 8 << 20
"""Commands waiting on one node, pending and under way, before its doors stop reading."""
COMMAND_OVERHEAD_BYTES = 32
"""Charged for each command beside its bytes, so that tiny commands are bounded as well."""
MAX_DURATIONS = 256
MAX_HOLD_MS = 2_000
"""A follower that was told to hold, and hears no more of it, goes on after this long."""


class _Pending(NamedTuple):
    """What was submitted together and is not under way yet."""

    commands: Sequence[bytes]
    waiters: Sequence[Waiter]
    weight_bytes: int
    generation: int | None
    """Of the one leadership, this node's, that may take it; None: any may."""


@dataclass(slots=True)
class _Outstanding:
    """A batch under way: who waits for it and what it weighs."""

    waiters: Sequence[Waiter]
    weight_bytes: int
    generation: int | None
    """As it was while it was pending."""


class _Hold(NamedTuple):
    """New commands wait, because the leadership is about to be handed over."""

    until_ms: int
    asked_by: tuple[NodeId, int] | None
    """The leader, and its generation, that waits to hear that nothing is under way here.  None on the leader itself."""


@dataclass(frozen=True, slots=True)
class WaiterEvents:
    """The door's callbacks for waiters that get no result."""

    refused: Callable[[Sequence[Waiter], Refused], None]
    lost: Callable[[Sequence[Waiter]], None]
    relieved: Callable[[], None]


class Proposals:
    """Commands of one group on one node that are not applied yet."""

    def __init__(
        self, group_id: int, node_id: NodeId, boot: int, host: GroupHost, hold_ms: int, max_uncommitted_bytes: int
    ) -> None:
        self._group_id = group_id
        self._node_id = node_id
        self._boot = boot
        self._host = host
        self._hold_ms = hold_ms
        self._max_uncommitted_bytes = max_uncommitted_bytes
        self._room_below_bytes = max_uncommitted_bytes
        """Propose only while fewer bytes than this are uncommitted; after a refusal less, until some are committed."""
        self._codec = PayloadCodec()
        self._sequence = 0
        self._newest_commands = 0
        """In the entry that was proposed last ..."""
        self._newest_ms = 0
        """... at this time."""
        self._newest_bytes = 0
        self._large_until_ms = 0
        """The next large batch waits for what is under way, but no longer than this."""
        self._is_passed_over = False
        """A large batch of this node's own waited while an entry took those of others: it is next."""
        self._pending: deque[_Pending] = deque()
        self._forwarded: deque[tuple[NodeId, Batch]] = deque()
        self._outstanding: dict[int, _Outstanding] = {}
        self._outstanding_bytes = 0
        self._durations_ms: deque[float] | None = None
        """Of batches, from when they got under way until they were applied here; None while nobody wants to know."""
        self._timed = 0
        """The batch that is being measured, one at a time ..."""
        self._timed_s = 0.0
        """... and when it began."""
        self._waiting_bytes = 0
        self._stuck_since_ms: int | None = None
        """Since when there has been something pending that no leader could be given."""
        self._congested = False
        self._hold: _Hold | None = None
        self._events: WaiterEvents | None = None

    def attach(self, events: WaiterEvents) -> None:
        """Name the door; it does not exist yet when the group is built."""
        self._events = events

    @property
    def events(self) -> WaiterEvents:
        assert self._events is not None, "a group takes commands only when its door is attached"
        return self._events

    # --- from the door -----------------------------------------------------------------------

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None = None) -> None:
        assert len(commands) == len(waiters) > 0
        for start in range(0, len(commands), MAX_ENTRY_COMMANDS):
            end = start + MAX_ENTRY_COMMANDS
            self._add(commands[start:end], waiters[start:end], generation)
        if self._waiting_bytes > MAX_WAITING_BYTES:
            self._congested = True
        self._host.schedule()

    def _add(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None) -> None:
        weight_bytes = sum(map(len, commands)) + COMMAND_OVERHEAD_BYTES * len(commands)
        if weight_bytes > LARGE_BYTES and len(commands) > 1:
            half = len(commands) // 2
            self._add(commands[:half], waiters[:half], generation)
            self._add(commands[half:], waiters[half:], generation)
            return
        self._pending.append(_Pending(commands, waiters, weight_bytes, generation))
        self._waiting_bytes += weight_bytes

    def congested(self) -> bool:
        return self._congested

    def durations_ms(self) -> list[float]:
        """How long writes of this node's clients took since the last call, a sample of them.  The first gives none."""
        taken, self._durations_ms = self._durations_ms, deque(maxlen=MAX_DURATIONS)
        return [*(taken or ())]

    # --- towards the log ---------------------------------------------------------------------

    def flush(self, leadership: Leadership, uncommitted_bytes: Callable[[], int]) -> None:
        """Propose or forward what is pending, as far as the leader, the disk and backpressure allow."""
        if self._pending and self._host.own_disk_full():
            # Also on a follower: a write whose entry it cannot take would never be answered here.
            self.refuse_pending(Refused.DISK_FULL)
        self._refuse_outdated(leadership)
        held = self._hold is not None
        is_led = leadership.role is Role.LEADER
        if is_led:
            # A leader takes nothing before its opening entry is committed; being ready brings the next flush.
            while leadership.ready and (self._forwarded or (self._pending and not held)):
                under_way_bytes = uncommitted_bytes()
                if under_way_bytes >= self._room_below_bytes:
                    break
                if under_way_bytes and (self._gathers() or self._is_paced(0, under_way_bytes)):
                    break
                if self._host.refuses_writes():
                    self._refuse_for_full_disk()
                    return
                if not self._propose_one(under_way_bytes):
                    break
        elif leadership.leader is not None and self._pending and not held:
            is_led = self._forward_all(leadership.leader, leadership.generation)
        if is_led or not self._pending:
            self._stuck_since_ms = None
        elif self._stuck_since_ms is None:
            self._stuck_since_ms = self._host.now_ms()

    def _gathers(self) -> bool:
        """Whether the next entry can wait for the one under way, whose commit brings the next flush.

        An entry costs each node a sync, a frame and steps of its replica, however many commands it has: under full load
        few large ones are cheaper (docs/performance.md).
        """
        if self._newest_commands < GATHERING_COMMANDS:
            return False
        commands = sum(len(pending.commands) for pending in self._pending)
        if commands + sum(len(batch.commands) for _, batch in self._forwarded) >= MAX_ENTRY_COMMANDS:
            return False
        left_ms = self._newest_ms + GATHERING_MS - self._host.now_ms()
        if left_ms <= 0:
            return False
        self._host.schedule_in(left_ms)
        return True

    def _propose_one(self, uncommitted_bytes: int) -> bool:
        """Propose one entry of at most about MAX_ENTRY_COMMANDS and MAX_ENTRY_BYTES.  False where none may go now."""
        forwarded: list[tuple[NodeId, Batch]] = []
        size_bytes = 0
        if not self._is_own_turn(uncommitted_bytes):
            forwarded, size_bytes = self._take_forwarded(uncommitted_bytes)
        batches = [batch for _, batch in forwarded]
        self._is_passed_over = False
        own = None
        room_bytes, room_commands = MAX_ENTRY_BYTES - size_bytes, MAX_ENTRY_COMMANDS - _count(batches)
        if self._pending and self._hold is None and room_bytes > 0 and room_commands > 0:
            next_bytes = self._pending[0].weight_bytes
            if next_bytes >= LARGE_BYTES and batches:
                self._is_passed_over = True
            elif next_bytes < LARGE_BYTES or not self._is_paced(next_bytes, uncommitted_bytes):
                own = self._next_own_batch(room_bytes, room_commands)
                batches.append(own)
        if not batches:
            return False
        payload = self._codec.encode(Payload(self._host.wall_ms(), batches, self._host.format()))
        refused = self._host.step(self._group_id, Propose(payload)).refused
        if refused is None:
            self._room_below_bytes = self._max_uncommitted_bytes
            self._went(_count(batches), len(payload))
            return True
        assert refused in (Refusal.NOT_LEADER, Refusal.OVERLOADED, Refusal.TRANSFERRING)
        # All of it waits, in its order: refusing some of a stream and taking what follows would leave a gap.
        self._forwarded.extendleft(reversed(forwarded))
        if own is not None:
            self._put_back(own)
        # Trying again before anything is committed would only turn in circles.
        self._room_below_bytes = min(uncommitted_bytes, self._max_uncommitted_bytes)
        return False

    def _is_own_turn(self, uncommitted_bytes: int) -> bool:
        """Whether a large batch of this node goes alone now, because the last entry left it out."""
        return (
            self._is_passed_over
            and self._hold is None
            and bool(self._pending)
            and not self._is_paced(self._pending[0].weight_bytes, uncommitted_bytes)
        )

    def _take_forwarded(self, uncommitted_bytes: int) -> tuple[list[tuple[NodeId, Batch]], int]:
        """As much as one entry takes, in each sender's order, and how many bytes.  A large batch is taken alone."""
        taken: list[tuple[NodeId, Batch]] = []
        left: list[tuple[NodeId, Batch]] = []
        behind_large: dict[NodeId, None] = {}
        size_bytes = commands = 0
        while self._forwarded and size_bytes < MAX_ENTRY_BYTES and commands < MAX_ENTRY_COMMANDS:
            sender, batch = item = self._forwarded.popleft()
            batch_bytes = sum(map(len, batch.commands))
            is_large = batch_bytes >= LARGE_BYTES
            if sender in behind_large or (is_large and (taken or self._is_paced(batch_bytes, uncommitted_bytes))):
                behind_large[sender] = None
                left.append(item)
                continue
            taken.append(item)
            size_bytes += MAX_ENTRY_BYTES if is_large else batch_bytes
            commands += len(batch.commands)
        self._forwarded.extendleft(reversed(left))
        return taken, size_bytes

    def _went(self, commands: int, size_bytes: int) -> None:
        """So much was proposed, or forwarded."""
        self._newest_commands, self._newest_bytes = commands, size_bytes
        self._newest_ms = self._host.now_ms()
        if commands == 1 and size_bytes >= LARGE_BYTES:
            self._large_until_ms = self._newest_ms + size_bytes // BYTES_PER_MS

    def _is_paced(self, next_bytes: int, under_way_bytes: int) -> bool:
        """Whether what comes next, of this size, waits for what is under way, whose end brings the next flush."""
        if next_bytes >= LARGE_BYTES:
            until_ms = self._large_until_ms
        elif under_way_bytes >= UNDER_WAY_BYTES:
            until_ms = self._newest_ms + self._newest_bytes // BYTES_PER_MS
        else:
            return False
        left_ms = until_ms - self._host.now_ms()
        if not under_way_bytes or left_ms <= 0:
            return False
        self._host.schedule_in(left_ms)
        return True

    def _next_own_batch(self, room_bytes: int, room_commands: int) -> Batch:
        """Move pending commands, at least one submission's, into a batch that is outstanding from now on."""
        pending = self._pending
        first = pending.popleft()
        commands, waiters, weight_bytes = list(first.commands), list(first.waiters), first.weight_bytes
        while (
            pending
            and weight_bytes + pending[0].weight_bytes <= room_bytes
            and max(first.weight_bytes, pending[0].weight_bytes) < LARGE_BYTES
            and len(commands) + len(pending[0].commands) <= room_commands
            and pending[0].generation == first.generation
        ):
            more = pending.popleft()
            commands.extend(more.commands)
            waiters.extend(more.waiters)
            weight_bytes += more.weight_bytes
        self._sequence += 1
        self._outstanding[self._sequence] = _Outstanding(waiters, weight_bytes, first.generation)
        self._outstanding_bytes += weight_bytes
        if self._durations_ms is not None and self._timed not in self._outstanding:
            self._timed, self._timed_s = self._sequence, self._host.clock()
        return Batch(self._node_id, self._boot, self._sequence, commands)

    def _forward_all(self, leader: NodeId, generation: int) -> bool:
        """False where the leader cannot be reached.  What is left otherwise waits for what is under way."""
        while self._pending and not self._is_paced(self._pending[0].weight_bytes, self._outstanding_bytes):
            before_bytes = self._outstanding_bytes
            batch = self._next_own_batch(LARGE_BYTES, MAX_ENTRY_COMMANDS)
            if not self._host.send(self._group_id, leader, Forward(generation, batch)):
                self._put_back(batch)
                return False
            self._went(len(batch.commands), self._outstanding_bytes - before_bytes)
        return True

    def _put_back(self, batch: Batch) -> None:
        """It did not get under way."""
        was = self._outstanding.pop(batch.sequence)
        self._outstanding_bytes -= was.weight_bytes
        self._pending.appendleft(_Pending(batch.commands, was.waiters, was.weight_bytes, was.generation))

    def _refuse_outdated(self, leadership: Leadership) -> None:
        """What was for a leadership of this node that is over."""
        leads_in = leadership.generation if leadership.role is Role.LEADER else None
        outdated = [pending for pending in self._pending if pending.generation not in (None, leads_in)]
        if outdated:
            self._pending = deque(pending for pending in self._pending if pending.generation in (None, leads_in))
            self._refuse(outdated, Refused.NO_LEADER)

    def _refuse_for_full_disk(self) -> None:
        forwarded, self._forwarded = self._forwarded, deque()
        for sender, batch in forwarded:
            self._host.send(self._group_id, sender, ForwardRefused(batch.boot, batch.sequence, True))
        self.refuse_pending(Refused.DISK_FULL)

    # --- from peers --------------------------------------------------------------------------

    def take_forward(self, sender: NodeId, forward: Forward, leadership: Leadership) -> None:
        """On the leader: append with the next flush what a follower forwarded, or say that we do not."""
        batch = forward.batch
        if leadership.role is Role.LEADER and leadership.generation == forward.generation:
            self._forwarded.append((sender, batch))
            self._host.schedule()
        else:
            self.refuse_forward(sender, forward)

    def refuse_forward(self, sender: NodeId, forward: Forward) -> None:
        batch = forward.batch
        self._host.send(self._group_id, sender, ForwardRefused(batch.boot, batch.sequence, False))
        self._host.schedule()

    # --- holding -----------------------------------------------------------------------------

    def hold(self) -> None:
        """New commands of this node wait, until `go_on` or another leadership."""
        self._hold = _Hold(self._host.now_ms() + MAX_HOLD_MS, None)

    def take_hold(self, sender: NodeId, hold: Hold, leadership: Leadership) -> None:
        """The leader is about to hand over: hold, and tell it when nothing of ours is under way."""
        if (leadership.leader, leadership.generation) == (sender, hold.generation):
            self._hold = _Hold(self._host.now_ms() + MAX_HOLD_MS, (sender, hold.generation))
            self._answer_hold()

    def take_hold_ended(self, sender: NodeId, ended: HoldEnded) -> None:
        if self._hold is not None and self._hold.asked_by == (sender, ended.generation):
            self.go_on()

    def go_on(self) -> None:
        """What was held goes its way."""
        self._hold = None
        # Refused as being handed over, a batch waits for the next flush and not for the next commit.
        self._room_below_bytes = self._max_uncommitted_bytes
        self._host.schedule()

    def is_idle(self) -> bool:
        """Nothing of this node, or forwarded to it, is under way."""
        return not self._outstanding and not self._forwarded

    def _answer_hold(self) -> None:
        if self._hold is not None and self._hold.asked_by is not None and not self._outstanding:
            leader, generation = self._hold.asked_by
            if self._host.send(self._group_id, leader, Held(generation)):
                self._host.schedule()

    def forward_refused(self, refusal: ForwardRefused) -> None:
        outstanding = self._outstanding.pop(refusal.sequence, None) if refusal.boot == self._boot else None
        if outstanding is None:
            return
        self._outstanding_bytes -= outstanding.weight_bytes
        self._release(outstanding.weight_bytes)
        if refusal.disk_full:
            self.events.refused(outstanding.waiters, Refused.DISK_FULL)
        else:
            # Its clients are sent away, so what they asked for later must not be done.
            self.events.refused(outstanding.waiters, Refused.NO_LEADER)
            self.refuse_pending(Refused.NO_LEADER)

    # --- ends --------------------------------------------------------------------------------

    def take_waiters(self, batch: Batch) -> Sequence[Waiter] | None:
        """A batch was applied: who waits for it here, if anybody."""
        if batch.boot != self._boot or batch.origin != self._node_id:
            return None
        outstanding = self._outstanding.pop(batch.sequence, None)
        if outstanding is None:
            return None
        self._outstanding_bytes -= outstanding.weight_bytes
        self._release(outstanding.weight_bytes)
        if self._durations_ms is not None and batch.sequence == self._timed:
            self._durations_ms.append((self._host.clock() - self._timed_s) * 1000)
        self._answer_hold()
        if self._pending:
            self._host.schedule()
        return outstanding.waiters

    def leadership_changed(self, leadership: Leadership) -> None:
        """Another leader, another generation or none: what was under way is in doubt."""
        self.go_on()
        self.lose_outstanding()
        if leadership.role is not Role.LEADER:
            self._forwarded.clear()
        self._host.schedule()

    def peer_lost(self, peer: NodeId, direction: Direction, leadership: Leadership) -> None:
        """A connection with `peer` ended, and with it the order of what was forwarded on it."""
        if direction is Direction.INCOMING:
            self._forwarded = deque(item for item in self._forwarded if item[0] != peer)
        elif leadership.role is not Role.LEADER and leadership.leader == peer:
            self.lose_outstanding()

    def lose_outstanding(self) -> None:
        if not self._outstanding:
            return
        outstanding, self._outstanding = self._outstanding, {}
        self._outstanding_bytes = 0
        self._release(sum(item.weight_bytes for item in outstanding.values()))
        for item in outstanding.values():
            self.events.lost(item.waiters)
        self.refuse_pending(Refused.NO_LEADER)

    def refuse_pending(self, why: Refused) -> None:
        pending, self._pending = self._pending, deque()
        self._refuse(pending, why)

    def _refuse(self, taken: Collection[_Pending], why: Refused) -> None:
        self._release(sum(pending.weight_bytes for pending in taken))
        for pending in taken:
            self.events.refused(pending.waiters, why)

    def tick(self, now_ms: int) -> None:
        """Refuse what has waited too long for a leader that can be reached."""
        if self._hold is not None and now_ms > self._hold.until_ms:
            self.go_on()
        elif self._forwarded or self._pending:
            # Nothing else tells of a hand-over that the replica gave up.
            self._room_below_bytes = self._max_uncommitted_bytes
            self._host.schedule()
        since_ms = self._stuck_since_ms
        if since_ms is not None and now_ms - since_ms > self._hold_ms:
            self._stuck_since_ms = None
            self.refuse_pending(Refused.NO_LEADER)

    def _release(self, weight_bytes: int) -> None:
        self._waiting_bytes -= weight_bytes
        if self._congested and self._waiting_bytes < MAX_WAITING_BYTES // 2:
            self._congested = False
            self.events.relieved()


def _count(batches: Sequence[Batch]) -> int:
    """Their commands."""
    return sum([len(batch.commands) for batch in batches])

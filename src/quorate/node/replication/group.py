"""A group on one node: a replica's committed entries meet a service's store and door."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from quorate.consensus.api.membership import PREFIX
from quorate.consensus.api.records import Entry, Recovered
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    Leadership,
    Message,
    NodeId,
    ReadBarrier,
    ReplicaConfig,
    Role,
)
from quorate.net.peer.connection import Direction
from quorate.node.host.environment import Environment
from quorate.node.replication.apply_lag import Following
from quorate.node.replication.corruption_check import Comparison
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import Forward, ForwardRefused, Held, Hold, HoldEnded, Note, Question
from quorate.node.replication.proposals import Proposals, WaiterEvents
from quorate.node.replication.read_consistency import FreshReads
from quorate.node.replication.snapshot_header import GroupSlice
from quorate.runtime.random_source import RandomSource
from quorate.services.api import (
    LARGE_COMMAND_BYTES,
    Door,
    Freshness,
    Reading,
    Refused,
    Store,
    Waiter,
)
from quorate.storage.snapshots import SnapshotInfo

_log = logging.getLogger(__name__)

ASK_AGAIN_S = 0.01
APPLY_BUDGET_S = 0.0005
"""Entries are applied for this long, then the loop turns: replies leave, requests come in, peers are heard."""


class ReplicatedGroup:
    """One group's replica, store and door.  To the door it is `services.interface.Group`."""

    def __init__(
        self,
        group_id: int,
        service_name: str,
        protocol: ConsensusProtocol,
        config: ReplicaConfig,
        recovered: Recovered,
        store: Store,
        host: GroupHost,
        environment: Environment,
        hold_ms: int,
    ) -> None:
        """`recovered` is what the log holds of the group; the store has the snapshot on which that rests."""
        self.group_id = group_id
        self.service_name = service_name
        self.protocol = protocol
        self.node_id = config.node_id
        self.random: RandomSource = environment.random
        boot = environment.random.getrandbits(63)
        self.replica = protocol.build(config, recovered, environment.random, host.now_ms())
        self.store = store
        self.leadership = Leadership(Role.FOLLOWER, None, 0)
        self.applied_position = 0
        self.applied_generation = 0
        self.handing_over = False
        """`node.replication.leader_transfer` is at work."""
        self.held: set[NodeId] = set()
        """Peers that hold, while this node hands its leadership over (`node.replication.leader_transfer`)."""
        self.bytes_since_snapshot = 0
        """Bytes of entries applied since the last snapshot began."""
        self.snapshot_position = 0
        self.snapshot_bytes = 0
        self.time_ms = 0
        """The highest time stamp applied: what stores see never goes back."""
        self.comparison = Comparison(
            config.node_id,
            config.incarnation,
            f"group {group_id} ({service_name})",
            self.replica,
            store,
            host.outvoted,
        )
        self._compared_position = 0
        """When exactly this one is applied, `comparison` wants to look at the store."""
        self._host = host
        self._codec = host.payloads
        self.proposals = Proposals(group_id, config.node_id, boot, host, hold_ms, config.max_uncommitted_bytes)
        self._following = Following(group_id, config.node_id, self.replica, host)
        self._pace = environment.pace
        self._to_apply: deque[Entry] = deque()
        self._amid: Iterator[None] | None = None
        """The entry behind `applied_position`, some of whose commands are applied: each step applies some more."""
        self._abandoned = False
        """The store holds part of an entry that will not be finished. Only loading a snapshot repairs that."""
        self.pauses = False
        """No entry is begun: a snapshot waits until the one at hand is applied."""
        self._unanswered: Sequence[Waiter] = ()
        """Those of its present batch whose commands are still to be applied."""
        self._installing = 0
        """Position of the newest snapshot that is to replace the store; 0: none is."""
        self._stopped = False
        self._awaited_format = 0
        """The current entry is applied only once the data directory has this format; 0 if it does not wait."""
        self._door: Door | None = None
        self.opened = asyncio.Event()
        """The door serves clients."""
        self._next_barrier_id = 1
        self._new_barriers: list[Callable[[bool], None]] = []
        self._asked_barriers: dict[int, list[Callable[[bool], None]]] = {}
        self._passed_barriers: list[tuple[int, list[Callable[[bool], None]]]] = []
        self._reads = FreshReads(host.clock, self.barrier, self.token)

    @property
    def door(self) -> Door:
        assert self._door is not None, "the door is attached before the node starts"
        return self._door

    def attach(self, door: Door) -> None:
        self._door = door
        self.proposals.attach(WaiterEvents(door.refused, door.lost, door.relieved))

    async def open(self, patience_ms: int) -> None:
        """Have the door serve clients once this node has applied all that was committed before this call.

        If for `patience_ms` no leader is known, or writes are refused for a full disk, nobody can say what was
        committed.  Clients are served then all the same, and hear of it.
        """
        loop = asyncio.get_running_loop()
        limit_s = loop.time() + patience_ms / 1000
        while loop.time() < limit_s:
            passed: asyncio.Future[bool] = loop.create_future()
            self.barrier(passed.set_result)
            await asyncio.wait([passed], timeout=patience_ms / 1000)
            if passed.done() and passed.result():
                break
            if self.leadership.leader is not None and not self._host.refuses_writes():
                limit_s = loop.time() + patience_ms / 1000
            await asyncio.sleep(ASK_AGAIN_S)
        await self.door.open()
        self.opened.set()

    # --- services.interface.Group ------------------------------------------------------------

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None = None) -> None:
        self.proposals.submit(commands, waiters, generation)

    def barrier(self, done: Callable[[bool], None]) -> None:
        self._new_barriers.append(done)
        self._host.schedule()

    def read(self, freshness: Freshness, done: Callable[[Reading | None], None]) -> None:
        self._reads.read(freshness, self.applied_position, done)

    def token(self) -> int:
        return self.applied_position + self._holds_partial_entry()

    def format(self) -> int:
        return self._host.format()

    def hand_over(self, why: str) -> None:
        self._host.hand_over(self.group_id, why)

    def congested(self) -> bool:
        return self.proposals.congested()

    def is_followed(self) -> bool:
        return self._following.is_over()

    def tell(self, node: NodeId, note: bytes) -> None:
        if self._host.send(self.group_id, node, Note(note)):
            self._host.schedule()

    def quorum_contact_ms(self) -> int | None:
        return self.replica.quorum_contact_ms()

    def now_ms(self) -> int:
        return self._host.now_ms()

    def wall_ms(self) -> int:
        return self._host.wall_ms()

    def describe(self) -> dict[str, Any]:
        """This group's part of the node's status."""
        status = self.replica.status()
        return {
            "group": self.group_id,
            "service": self.service_name,
            "protocol": self.protocol.name,
            "role": status.role.value,
            "leader": status.leader,
            "term": status.generation,
            "term_label": self.protocol.describe_generation(status.generation),
            "ready": status.ready and self.opened.is_set(),
            "serving": self.opened.is_set(),
            "protocol_state": status.words,
            "voters": list(status.voters),
            "learners": list(status.learners),
            "old_voters": list(self.replica.configuration().old_voters),
            "membership_version": self.replica.settled_version(),
            "commit_index": status.commit_position,
            "applied_index": self.applied_position,
            "last_index": status.last_position,
            "match_indexes": {str(peer): position for peer, position in status.peer_positions.items()},
            "caught_up": list(status.caught_up),
            "snapshot_index": self.snapshot_position,
            "snapshot_bytes": self.snapshot_bytes,
            "corruption_checks": self.comparison.compared,
            "divergent_voters": self.comparison.differing(),
            "store": self.store.summary(),
            "frontend": self.door.summary(),
        }

    def leads(self) -> bool:
        """This node is the group's leader, and ready."""
        return self.leadership.role is Role.LEADER and self.leadership.ready

    def others_are_ahead(self) -> bool:
        """On the leader: another voter holds durably what this node has not made durable yet."""
        status = self.replica.status()
        voters = self.replica.configuration().voters
        return any(
            position > status.durable_position for peer, position in status.peer_positions.items() if peer in voters
        )

    # --- from the driver ---------------------------------------------------------------------

    def receive(self, sender: NodeId, incarnation: str, message: Message) -> None:
        """A message of the node's own kind; the replica's go to the replica."""
        if isinstance(message, Forward):
            if self.replica.configuration().names(sender, incarnation):
                self.proposals.take_forward(sender, message, self.leadership)
            else:
                # Whoever is let in to bring news (`roster`) may not write.
                self.proposals.refuse_forward(sender, message)
        elif isinstance(message, ForwardRefused):
            self.proposals.forward_refused(message)
        elif isinstance(message, Hold):
            self.proposals.take_hold(sender, message, self.leadership)
        elif isinstance(message, HoldEnded):
            self.proposals.take_hold_ended(sender, message)
        elif isinstance(message, Held):
            if message.generation == self.leadership.generation:
                self.held.add(sender)
        elif isinstance(message, Note):
            try:
                self.door.told(sender, message.content)
            except ValueError as error:
                _log.error("group %d: a note from node %d cannot be read: %s", self.group_id, sender, error)
        else:
            raise AssertionError(f"not a message for a group: {message!r}")

    def followed(self) -> None:
        """Others have applied more, or time has passed: large commands may go on."""
        if self._following.has_ended() and not self.proposals.congested():
            self.door.relieved()

    def compare(self, question: Question) -> None:
        """Answer as soon as the store is at the question's position; never, if it is beyond."""
        self.comparison.ask(question, self._host.now_ms())
        self._compared_position = question.position
        if not self._holds_partial_entry() and self.applied_position == question.position:
            self.comparison.answer()

    def flush(self) -> None:
        """Hand what the door asked for since the last flush to the replica or the leader."""
        self.proposals.flush(self.leadership, self.replica.uncommitted_bytes)
        if self._new_barriers:
            callbacks, self._new_barriers = self._new_barriers, []
            barrier_id = self._next_barrier_id
            self._next_barrier_id += 1
            self._asked_barriers[barrier_id] = callbacks
            self._host.step(self.group_id, ReadBarrier(barrier_id))

    def take(self, effects: Effects) -> None:
        """The part of a step's effects that is this group's: what to install and apply, and who leads."""
        if effects.install is not None:
            self._installing = effects.install.position
            self._to_apply.clear()
            self._abandon_entry()
            self._host.install_snapshot(self.group_id, effects.install.position)
        if effects.committed:
            self._to_apply.extend(effects.committed)
        for passed in effects.barriers_passed:
            callbacks = self._asked_barriers.pop(passed.barrier_id)
            self._passed_barriers.append((passed.position, callbacks))
        for barrier_id in effects.barriers_failed:
            for done in self._asked_barriers.pop(barrier_id):
                done(False)
        if effects.leadership is not None:
            self._lead(effects.leadership)

    def apply(self) -> bool:
        """Apply committed entries for at most APPLY_BUDGET_S.  True where some are left."""
        if self._installing or self._stopped or self._awaits_format():
            return False
        clock = self._host.clock
        if self._to_apply or self._amid is not None:
            began_s = clock()
            while self._finish_entry(began_s + self._pace.entry_s) and self._to_apply and not self.pauses:
                if clock() - began_s > APPLY_BUDGET_S:
                    break
                self._amid = self._applying(self._to_apply.popleft())
        if self._passed_barriers:
            self._release_barriers()
        return bool(self._to_apply) or self._amid is not None

    def restored(self, info: SnapshotInfo, header: GroupSlice) -> None:
        """The store holds this snapshot: at start, or after `GroupHost.install_snapshot`."""
        self.applied_position = self.snapshot_position = info.position
        self.applied_generation = info.generation
        self._abandoned = False
        self.bytes_since_snapshot = 0
        self.snapshot_bytes = info.size_bytes
        self.time_ms = header.time_ms
        self._host.use_format(header.format)
        if info.position < self._installing:
            # On a slow disk the next one can come before the log says durably that this one counts.  What is committed
            # by now follows that one.
            return
        if self._installing:
            self._installing = 0
            # Entries that the snapshot stands for may have held our batches: their results are gone.
            self.proposals.lose_outstanding()
            self.door.restored()
            self._host.schedule()

    def disk_filled(self) -> None:
        """This node cannot take entries: what it forwarded would not come back to be answered."""
        if self.leadership.role is not Role.LEADER:
            self.proposals.lose_outstanding()

    def snapshot_taken(self, position: int, size_bytes: int) -> None:
        assert position >= self.snapshot_position, (position, self.snapshot_position)
        self.snapshot_position = position
        self.snapshot_bytes = size_bytes

    def peer_lost(self, peer: NodeId, direction: Direction) -> None:
        self.proposals.peer_lost(peer, direction, self.leadership)

    def tick(self, now_ms: int) -> None:
        self.proposals.tick(now_ms)
        self.followed()
        self.door.tick(now_ms)

    def is_installing(self) -> bool:
        """A snapshot from a peer is about to replace the store."""
        return self._installing > 0

    def is_amid_entry(self) -> bool:
        """The store is between two positions, and no snapshot of it can be taken."""
        return self._amid is not None

    def stop(self) -> None:
        """Stop applying entries, refuse queued commands, and report commands in flight as having an unknown outcome.

        The store may hold part of an entry afterwards. The driver keeps running while the frontends close, so it must
        not apply later entries on top of that state. The next start replays them from the log.
        """
        self._stopped = True
        self._abandon_entry()
        self.proposals.refuse_pending(Refused.STOPPING)
        self.proposals.lose_outstanding()

    # --- inside ------------------------------------------------------------------------------

    def _lead(self, leadership: Leadership) -> None:
        before, self.leadership = self.leadership, leadership
        if (before.leader, before.generation) != (leadership.leader, leadership.generation):
            _log.info(
                "group %d (%s): %s, leader %s, this node is %s",
                self.group_id,
                self.service_name,
                self.protocol.describe_generation(leadership.generation),
                "none" if leadership.leader is None else leadership.leader,
                leadership.role.value,
            )
            self.proposals.leadership_changed(leadership)
        self._host.led(self.service_name, before, leadership)
        self.door.leadership_changed(leadership)

    def _finish_entry(self, deadline_s: float) -> bool:
        """Go on with the entry at hand.  False where some of it is left for the next turn."""
        if self._amid is not None:
            clock = self._host.clock
            for _ in self._amid:
                if clock() >= deadline_s or self._awaits_format():
                    return False
            self._amid = None
        return True

    def _awaits_format(self) -> bool:
        if self._awaited_format and self._awaited_format <= self._host.format():
            self._awaited_format = 0
        return self._awaited_format > 0

    def _applying(self, entry: Entry) -> Iterator[None]:
        """Apply an entry: some commands with each step, but for the last ones, with which it ends."""
        assert entry.position == self.applied_position + 1, (entry.position, self.applied_position)
        senders: list[NodeId] = []
        if entry.payload and entry.payload[:1] != PREFIX:
            payload = self._codec.decode(entry.payload)
            if payload.format > self.store.common_format:
                if payload.format > self._host.format():
                    self._awaited_format = payload.format
                    self._host.request_format(payload.format)
                    yield
                self.store.common_format = payload.format
            self.time_ms = time_ms = max(self.time_ms, payload.time_ms)
            size = self._pace.commands
            if len(entry.payload) >= LARGE_COMMAND_BYTES:
                senders = self._following.begin(entry.position, payload.batches)
            for batch in payload.batches:
                commands, waiters = batch.commands, self.proposals.take_waiters(batch)
                if batch.origin != self.node_id and self.leadership.role is Role.LEADER:
                    self._host.hurry()
                start = 0
                while start < len(commands):
                    # A store that fails leaves those whose commands it had in hand in doubt, too.
                    self._unanswered = waiters[start:] if waiters is not None else ()
                    results = self.store.apply(commands[start : start + size], time_ms)
                    end = start + len(results)
                    answered = None
                    if waiters is not None:
                        answered, self._unanswered = waiters[start:end], waiters[end:]
                    if results:
                        self.door.applied(results, answered)
                    start = end
                    if start < len(commands):
                        yield
            self.bytes_since_snapshot += len(entry.payload)
        self.applied_position = entry.position
        self.applied_generation = entry.generation
        if senders:
            self._following.tell(senders)
        if entry.position == self._compared_position:
            self.comparison.answer()

    def _holds_partial_entry(self) -> bool:
        return self._amid is not None or self._abandoned

    def _abandon_entry(self) -> None:
        """The rest of the entry at hand will not be applied here: what came of it is in doubt."""
        self._abandoned = self._holds_partial_entry()
        self._amid = None
        unanswered, self._unanswered = self._unanswered, ()
        if unanswered:
            self.door.lost(unanswered)

    def _release_barriers(self) -> None:
        ready = [item for item in self._passed_barriers if item[0] <= self.applied_position]
        if not ready:
            return
        self._passed_barriers = [item for item in self._passed_barriers if item[0] > self.applied_position]
        for _, callbacks in ready:
            for done in callbacks:
                done(True)

"""One consensus group on one node: applies committed entries to a service's store and completes linearizable reads.

The driver steps the replica and passes the effects to the group. The group applies committed entries to the store
within a time budget, reports the results to the frontend, and completes each linearizable read once its read index has
been applied. In the other direction, it queues the frontend's commands and reads until the driver's next flush.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass

from quorate._version import __version__
from quorate.common.docs_links import docs_link
from quorate.common.runtime.format_version import UndecodableCommandError, UnknownFormatError
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import Entry, RecoveredState
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    EvictEntries,
    Leadership,
    Message,
    NodeId,
    ReadIndex,
    ReplicaConfig,
    Role,
    Tick,
)
from quorate.net.peer.connection import Direction
from quorate.net.wire.admin import GroupStatus
from quorate.node.config.protocols import quorum_sizes
from quorate.node.host.environment import NodeEnvironment
from quorate.node.replication.admission import LARGE_COMMAND_BYTES, ApplyLagGate
from quorate.node.replication.corruption_check import CorruptionChecker
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.history_check import HistoryChecker
from quorate.node.replication.messages import (
    ChecksumRequest,
    Forward,
    ForwardingPaused,
    ForwardRejected,
    LogSummary,
    PauseForwarding,
    ResumeForwarding,
    ServiceMessage,
)
from quorate.node.replication.pinned_snapshot import Pin, PinnedSnapshot
from quorate.node.replication.proposals import FrontendCallbacks, ProposalQueue
from quorate.node.replication.read_consistency import ReadConsistencyGate
from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.services.api import (
    SINGLE_FLOW,
    CostFunction,
    Flows,
    Frontend,
    ReadInfo,
    ReadOptions,
    RejectReason,
    ShrinkableStore,
    Store,
    Waiter,
)
from quorate.services.membership.directory import GroupRecord, ReplicaSet
from quorate.storage.snapshots import SnapshotInfo

_log = logging.getLogger(__name__)

READ_INDEX_RETRY_S = 0.01
APPLY_BUDGET_S = 0.0005
"""The time to spend applying entries before yielding to the event loop, so that it can serve clients and peers."""
ENTRY_OVERHEAD_BYTES = 250
"""The memory of a log entry in addition to its payload."""
CACHE_SLICES = 8
"""Applied entries are evicted from memory in portions of this fraction of the log cache."""


class _LogCacheTracker:
    """Tracks the memory of a group's applied entries, and chooses the index up to which they are evicted.

    The shards of a service divide `max_bytes` among them, and their number can change at any time.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._applied_bytes = 0
        """The memory of all entries that have been applied since the start, including evicted ones."""
        self._marks: deque[tuple[int, int]] = deque()
        """The indexes at which the log cache can be cut, each with the value of `_applied_bytes` at that index."""
        self._next_mark_bytes = 0

    def on_applied(self, index: int, payload_bytes: int, shard_count: int) -> None:
        self._applied_bytes += payload_bytes + ENTRY_OVERHEAD_BYTES
        if self._applied_bytes >= self._next_mark_bytes:
            self._marks.append((index, self._applied_bytes))
            self._next_mark_bytes = self._applied_bytes + self._max_bytes // shard_count // CACHE_SLICES

    def on_compacted(self, index: int) -> None:
        """Forget the entries that a compaction up to `index` drops. It keeps as many as fit into the cache."""
        while len(self._marks) > CACHE_SLICES and self._marks[CACHE_SLICES][0] <= index:
            self._marks.popleft()

    def is_over_limit(self, shard_count: int) -> bool:
        return bool(self._marks) and self._applied_bytes - self._marks[0][1] > self._max_bytes // shard_count

    def take_evictable_index(self, max_index: int, shard_count: int) -> int:
        """Return the index, at most `max_index`, up to which the caller must evict entries, or 0 if there is none."""
        index = 0
        # Freeing the backlog of a long outage at once would stall the event loop.
        for _ in range(CACHE_SLICES):
            if self.is_over_limit(shard_count) and self._marks[0][0] <= max_index:
                index = self._marks.popleft()[0]
        return index


@dataclass(frozen=True, slots=True)
class GroupLimits:
    """The limits of a group that its consensus protocol does not know."""

    leader_wait_timeout_ms: int
    max_log_bytes: int
    """A snapshot is due once the applied entries of the service's shards would need this much memory."""
    write_budget: MemoryBudget
    """Limits the commands that wait for admission."""


class ReplicatedGroup:
    """One consensus group on one node, which applies committed entries to a service's store and serves its reads.

    It implements `quorate.services.api.Group` for the frontend. Other code may read its attributes but must not
    modify them.
    """

    def __init__(
        self,
        *,
        record: GroupRecord,
        shard: int | None,
        protocol: ConsensusProtocol,
        config: ReplicaConfig,
        limits: GroupLimits,
        recovered: RecoveredState,
        store: Store,
        snapshot: tuple[SnapshotInfo, SnapshotHeader] | None,
        host: GroupHost,
        environment: NodeEnvironment,
        create_frontend: Callable[[ReplicatedGroup], Frontend],
    ) -> None:
        """Build the replica from `recovered`, the group's state in the WAL.

        `store` must hold `snapshot`, which precedes that state.
        """
        group_id = self.group_id = record.group
        service_name = self.service_name = record.service
        self.protocol = protocol
        self.node_id = config.node_id
        self.random: RandomSource = environment.random
        boot_id = environment.random.getrandbits(63)
        self.replica = protocol.build(config, recovered, environment.random, host.driver.now_ms())
        self.store = store
        self.shard = shard
        """The ID of the shard that the group replicates, or None if its service cannot be sharded."""
        self.shard_count = 1
        """The number of the service's shards. Each gets that part of the writes, and keeps that part of the log."""
        self.replica_set = record.replica_set
        """The group's explicit replica set as far as this node knows, or None if all members hold a replica."""
        self.leadership = Leadership(Role.FOLLOWER, None, 0)
        self.applied_index = 0
        self.applied_term = 0
        self._recovered_applied_index = recovered.applied_index
        self.is_asleep = False
        """Whether the replica receives no ticks, because the group is idle (see `node.replication.quiescence`)."""
        self.is_transferring = False
        """Whether a leadership transfer is in progress (see `node.leaders.transfer`)."""
        self.paused_peers: set[NodeId] = set()
        """The peers that have confirmed that they paused forwarding for the current leadership transfer."""
        self.bytes_since_snapshot = 0
        """The size of the entries that have been applied since the state in the last snapshot."""
        self.max_log_bytes = limits.max_log_bytes
        self._log_cache = _LogCacheTracker(config.max_log_cache_bytes)
        self.snapshot_index = 0
        self.snapshot_bytes = 0
        self.time_ms = 0
        """The highest timestamp applied so far. It ensures that the time that the store sees never decreases."""
        label = f"group {group_id} ({service_name})"
        self.history = HistoryChecker(
            group_id, label, config.incarnation, self.replica, host, environment.on_lost_history
        )
        self.corruption_checker = CorruptionChecker(
            config.node_id,
            config.incarnation,
            label,
            self.replica,
            store,
            host.on_diverged,
        )
        self._checksum_index = 0
        """The index at which `corruption_checker` must compute a checksum of the store."""
        self._pin: Pin | None = None
        self._host = host
        self._runtime = host.runtime
        self._driver = host.driver
        self._outbox = host.outbox
        self._formats = host.formats
        self._codec = host.payload_codec
        self.proposals = ProposalQueue(
            group_id,
            config.node_id,
            boot_id,
            host,
            limits.leader_wait_timeout_ms,
            config.max_uncommitted_bytes,
            self._may_admit_large,
            store.is_cleanup if isinstance(store, ShrinkableStore) else lambda _: False,
            self._is_snapshot_behind,
            limits.write_budget,
        )
        self._apply_lag = ApplyLagGate(group_id, config.node_id, self.replica, host.driver, host.peers)
        self._apply_limits = environment.apply_limits
        self._unapplied_entries: deque[Entry] = deque()
        self._current_entry: Iterator[None] | None = None
        """The partially applied entry that follows `applied_index`. Each step of the iterator applies more of its
        commands.
        """
        self._entry_abandoned = False
        """Whether the store holds part of an entry that will not be finished. Only loading a snapshot repairs that."""
        self._unapplied_waiters: Sequence[Waiter] = ()
        """The waiters of the current batch whose commands have not been applied yet."""
        self._installing_index = 0
        """The index of the newest snapshot that is about to replace the store, or 0 if there is none."""
        self._stopped = False
        self._awaited_format = 0
        """The current entry is applied only once the data directory has this format; 0 if it does not wait."""
        self.opened = asyncio.Event()
        """Set once the frontend serves clients."""
        self.has_applied_read_index = False
        """Whether the replica has caught up since it started. The frontend opens earlier if there is no leader."""
        self._next_read_id = 1
        self._queued_reads: list[Callable[[bool], None]] = []
        self._in_flight_reads: dict[int, list[Callable[[bool], None]]] = {}
        self._confirmed_reads: list[tuple[int, list[Callable[[bool], None]]]] = []
        self._reads = ReadConsistencyGate(host.runtime.clock, self.read_index, self.session_token)
        frontend = create_frontend(self)
        self.frontend: Frontend = frontend
        self.proposals.attach(FrontendCallbacks(frontend.on_rejected, frontend.on_outcome_unknown))
        if snapshot is not None:
            self.on_snapshot_loaded(*snapshot)
            self.history.restore(self.applied_index, self.applied_term, snapshot[1].marks)

    @property
    def is_one_of_shards(self) -> bool:
        """Whether the group's service has been resharded, which gives every shard an explicit replica set."""
        return self.shard is not None and self.replica_set is not None

    @property
    def name(self) -> str:
        """The name for operators: that of the service, or for example `objects/3` for a shard of a sharded service."""
        return f"{self.service_name}/{self.shard}" if self.is_one_of_shards else self.service_name

    def has_replica_on(self, node: NodeId) -> bool:
        """Return whether the node may hold a replica. The directory and the log can each be the first to show that."""
        replica_set = self.replica_set
        return replica_set is None or node in replica_set.replica_ids or node in self.replica.configuration().members

    async def open(self, timeout_ms: int) -> None:
        """Open the frontend to clients once this node has caught up."""
        await self.catch_up(timeout_ms)
        await self.frontend.open()
        self.mark_opened()

    def mark_opened(self) -> None:
        """Record that the frontend serves clients."""
        self.opened.set()

    async def catch_up(self, timeout_ms: int) -> None:
        """Wait until this node has applied everything that was committed before this call.

        If no leader is known for `timeout_ms`, or a full disk blocks writes for that long, the commit index cannot be
        determined. The wait then ends anyway, so that clients receive errors that explain the problem. Even then, the
        node first replays the entries that it had applied before a restart, whose events are not new.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_ms / 1000
        while loop.time() < deadline_s:
            confirmed: asyncio.Future[bool] = loop.create_future()
            self.read_index(confirmed.set_result)
            await asyncio.wait([confirmed], timeout=timeout_ms / 1000)
            if confirmed.done() and confirmed.result():
                break
            if self.leadership.leader is not None and self.has_space_for(1):
                deadline_s = loop.time() + timeout_ms / 1000
            await asyncio.sleep(READ_INDEX_RETRY_S)
        while self.is_replaying():  # noqa: ASYNC110 - only at start-up
            await asyncio.sleep(READ_INDEX_RETRY_S)

    # --- services.api.Group ------------------------------------------------------------------

    def submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Waiter],
        term: int | None = None,
        flows: Flows = SINGLE_FLOW,
        cost: CostFunction | None = None,
    ) -> bool:
        self._driver.mark_ready(self.group_id)
        return self.proposals.admission.submit(commands, waiters, term, flows, cost)

    def defer_if_backlogged(self, flow: Hashable, resume: Callable[[], None]) -> bool:
        return self.proposals.admission.defer_if_backlogged(flow, resume)

    def read_index(self, callback: Callable[[bool], None]) -> None:
        self._queued_reads.append(callback)
        self._driver.mark_ready(self.group_id)

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        self._reads.read(options, self.applied_index, callback)

    def session_token(self) -> int:
        return self.applied_index + self._holds_partial_entry()

    def format(self) -> int:
        return self._formats.format()

    def storage_shortage(self) -> RejectReason:
        return self._host.space.storage_shortage()

    def has_space_for(self, size_bytes: int) -> bool:
        return size_bytes <= self._host.space.limits(self.group_id).write_bytes

    def expedite_commit_notifications(self) -> None:
        if self.leadership.role is Role.LEADER:
            self._outbox.expedite_commit_notifications()

    def send_message(self, node: NodeId, message: bytes) -> None:
        if self._outbox.send(self.group_id, node, ServiceMessage(message)):
            self._driver.schedule()

    def quorum_contact_ms(self) -> int | None:
        return self.replica.quorum_contact_ms()

    def now_ms(self) -> int:
        return self._driver.now_ms()

    def wall_ms(self) -> int:
        return self._runtime.wall_ms()

    def describe(self, *, with_stats: bool = True) -> GroupStatus:
        """Return this group's part of the node status. The cost of the statistics grows with the number of clients."""
        status = self.replica.status()
        return GroupStatus(
            group=self.group_id,
            service=self.service_name,
            shard=self.shard,
            name=self.name,
            protocol=self.protocol.name,
            role=status.role.value,
            leader=status.leader,
            term=status.term,
            term_label=self.protocol.describe_term(status.term),
            ready=status.ready and self.opened.is_set(),
            serving=self.opened.is_set(),
            has_applied_read_index=self.has_applied_read_index,
            asleep=self.is_asleep,
            protocol_state=status.protocol_state,
            voters=tuple(status.voters),
            learners=tuple(status.learners),
            old_voters=tuple(self.replica.configuration().old_voters),
            membership_version=self.replica.committed_config_version(),
            commit_index=status.commit_index,
            applied_index=self.applied_index,
            last_index=status.last_index,
            match_indexes={str(peer): index for peer, index in status.match_indexes.items()},
            caught_up=tuple(status.caught_up),
            snapshot_index=self.snapshot_index,
            snapshot_bytes=self.snapshot_bytes,
            queued_write_cost=self.proposals.admission.queued_cost,
            in_flight_write_cost=self.proposals.admission.in_flight_cost(),
            corruption_checks=self.corruption_checker.completed_checks,
            divergent_voters=tuple(self.corruption_checker.divergent_voters()),
            history_losses=self.history.loss_count,
            voters_with_lost_history=self.history.voters_with_lost_history(),
            conflicting_peers=self.history.conflicting_peers(),
            store=self.store.stats() if with_stats else {},
            frontend=self.frontend.stats() if with_stats else {},
        )

    def is_ready_leader(self) -> bool:
        """Return whether this node is the group's leader and is ready to serve."""
        return self.leadership.role is Role.LEADER and self.leadership.ready

    def election_quorum(self) -> int:
        """Return the number of voters that can elect a leader."""
        sizes = quorum_sizes(self.protocol.name) if self.replica_set is None else None
        return len(self.replica.configuration().voters) // 2 + 1 if sizes is None else sizes[0]

    def is_idle(self) -> bool:
        """Return whether nothing in this group is in progress or waits for a timer on this node."""
        return (
            self.opened.is_set()
            and not (self.has_queued_work() or self._in_flight_reads or self.is_transferring or self.is_installing())
            and self.proposals.is_idle()
            and not self.corruption_checker.is_checking()
            and self.frontend.is_idle()
        )

    def activity_count(self) -> int:
        """Return a number that changes with each applied entry, read index request and corruption check."""
        return self.applied_index + self._next_read_id + self.corruption_checker.completed_checks

    def is_disk_behind_peers(self) -> bool:
        """On the leader, return whether another voter has persisted entries that this node has not persisted yet."""
        status = self.replica.status()
        voters = self.replica.configuration().voters
        return any(index > status.durable_index for peer, index in status.match_indexes.items() if peer in voters)

    # --- called by the driver and the node ---------------------------------------------------

    def receive(self, sender: NodeId, incarnation: str, message: Message) -> None:
        """Handle a node-level message from a peer. Consensus messages go directly to the replica instead."""
        if isinstance(message, Forward):
            if self.replica.configuration().has_member(sender, incarnation) and self._can_decode(sender, message):
                self.proposals.on_forward(sender, message, self.leadership)
                self._driver.mark_ready(self.group_id)
            else:
                # A non-member that was admitted only to update the membership (see `peer_admission`) must not write.
                self.proposals.reject_forward(sender, message)
        elif isinstance(message, ForwardRejected):
            self.proposals.on_forward_rejected(message)
        elif isinstance(message, PauseForwarding):
            self.proposals.on_pause_forwarding(sender, message, self.leadership)
        elif isinstance(message, ResumeForwarding):
            self.proposals.on_resume_forwarding(sender, message)
        elif isinstance(message, ForwardingPaused):
            if message.term == self.leadership.term:
                self.paused_peers.add(sender)
        elif isinstance(message, LogSummary):
            if self.history.index < self._recovered_applied_index:
                self._driver.step(self.group_id, Tick())  # The first step delivers the recovered entries.
            self.history.on_summary(sender, incarnation, message)
        elif isinstance(message, ServiceMessage):
            try:
                self.frontend.on_message(sender, message.content)
            except ValueError as error:
                _log.error("group %d: cannot decode a service message from node %d: %s", self.group_id, sender, error)
        else:
            raise AssertionError(f"unexpected message for a group: {message!r}")

    def _can_decode(self, sender: NodeId, forward: Forward) -> bool:
        try:
            self.store.check_commands(forward.batch.commands)
        except UndecodableCommandError as error:
            _log.error(
                "group %d: rejected a command from node %d that does not decode: %s", self.group_id, sender, error
            )
            return False
        return True

    def set_replica_set(self, replica_set: ReplicaSet | None) -> None:
        self.replica_set = replica_set

    def set_share(self, shard_count: int, max_uncommitted_bytes: int) -> None:
        """Set this shard's part of its service's limits, after the number of shards has changed."""
        self.shard_count = shard_count
        self.proposals.set_uncommitted_limit(max_uncommitted_bytes)

    def sleep(self) -> None:
        self.is_asleep = True

    def wake(self) -> None:
        self.is_asleep = False

    def begin_transfer(self) -> None:
        """Mark a leadership transfer as in progress until `end_transfer`. No peer has paused forwarding for it yet."""
        self.is_transferring = True
        self.paused_peers.clear()

    def end_transfer(self) -> None:
        self.is_transferring = False

    def check_apply_lag(self) -> None:
        """Schedule a flush if commands are queued, because a node has applied more and a large one may now go."""
        if self.proposals.admission.needs_flush():
            self._driver.schedule()

    def _may_admit_large(self) -> bool:
        return self._apply_lag.is_open(self.applied_index)

    def on_checksum_request(self, request: ChecksumRequest) -> None:
        """Compute the checksum when the store reaches the requested index.

        If it is already past that index, none is computed.
        """
        self.corruption_checker.start_check(request, self._driver.now_ms())
        self._checksum_index = request.index
        if not self._holds_partial_entry() and self.applied_index == request.index:
            self.corruption_checker.compute_checksum()

    def has_queued_work(self) -> bool:
        """Return whether a later `flush` or `apply` may have something to do without a new event for this group."""
        return (
            self.proposals.has_queued()
            or bool(self._queued_reads or self._confirmed_reads or self._unapplied_entries)
            or self._current_entry is not None
        )

    def flush(self, may_propose: bool) -> None:
        """Propose or forward the newly submitted commands, and request one read index for all queued reads."""
        if may_propose:
            self.proposals.flush(self.leadership, self.replica.uncommitted_bytes)
        if self._queued_reads:
            callbacks, self._queued_reads = self._queued_reads, []
            read_id = self._next_read_id
            self._next_read_id += 1
            self._in_flight_reads[read_id] = callbacks
            self._driver.step(self.group_id, ReadIndex(read_id))

    def handle_effects(self, effects: Effects) -> None:
        """Handle this group's effects: snapshots, committed entries, reads and leadership changes."""
        for request in effects.snapshots:
            self._runtime.spawn(self._host.snapshots.send(self.group_id, request), f"snapshot-to-{request.to}")
        if effects.install is not None:
            self._installing_index = effects.install.index
            self._unapplied_entries.clear()
            self._abandon_entry()
            self._host.snapshots.install(self.group_id, effects.install.index)
        if effects.committed:
            self._unapplied_entries.extend(effects.committed)
            self.history.on_committed(effects.committed)
        for confirmed in effects.reads_confirmed:
            callbacks = self._in_flight_reads.pop(confirmed.read_id)
            self._confirmed_reads.append((confirmed.index, callbacks))
        for read_id in effects.reads_failed:
            for callback in self._in_flight_reads.pop(read_id):
                callback(False)
        if effects.leadership is not None:
            self._update_leadership(effects.leadership)

    def apply(self) -> bool:
        """Apply committed entries for about `APPLY_BUDGET_S`. Return True if more remain."""
        if self._installing_index or self._stopped or self._awaits_format():
            return False
        clock = self._runtime.clock
        if self._unapplied_entries or self._current_entry is not None:
            start_s = clock()
            while self._continue_entry(start_s + self._apply_limits.time_budget_s) and self._unapplied_entries:
                if clock() - start_s > APPLY_BUDGET_S:
                    break
                self._current_entry = self._apply_entry(self._unapplied_entries.popleft())
        if self._confirmed_reads:
            self._complete_reads()
            if self._confirmed_reads and self._host.space.is_behind(self.group_id):
                self._fail_reads_beyond(self.replica.status().commit_index)
        return bool(self._unapplied_entries) or self._current_entry is not None

    def on_snapshot_loaded(self, info: SnapshotInfo, header: SnapshotHeader) -> None:
        """Record that the store now holds this snapshot, either at startup or after `SnapshotTransfers.install`."""
        self.applied_index = self.snapshot_index = info.index
        self.applied_term = info.term
        self._entry_abandoned = False
        self.bytes_since_snapshot = 0
        self.snapshot_bytes = info.size_bytes
        self.time_ms = header.time_ms
        self._formats.record(header.format)
        if not self._installing_index:
            return
        # On a slow disk, a newer snapshot can arrive before the WAL has durably recorded this one. The entries
        # committed since then follow the newer snapshot, so keep waiting for it. Clients can already read this state,
        # however, so the frontend must learn of it now.
        if info.index >= self._installing_index:
            self._installing_index = 0
        # The entries that the snapshot covers may have contained this node's batches, whose results are now lost.
        self.proposals.abandon_in_flight()
        self.corruption_checker.on_store_replaced()
        self.frontend.on_restored()
        self._driver.schedule()

    def on_disk_full(self) -> None:
        """Report an unknown outcome for forwarded commands, because this node can no longer receive their entries."""
        if self.leadership.role is not Role.LEADER:
            self.proposals.abandon_in_flight()

    def pin(self, index: int | None = None) -> Pin:
        """Return an async context manager that captures the store at `index`, and retains that state until its exit.

        The default is the end of the current entry. A store allows one pin at a time. The caller must be cancelled if
        the store is replaced or the group stops, because the index may then never be applied.
        """
        assert self._pin is None, "the group is already pinned"
        pin = self._pin = Pin(self.session_token() if index is None else index, self._unpin)
        if pin.index == self.applied_index:
            pin.on_captured(self._capture())
        return pin

    def _unpin(self) -> None:
        self._pin = None

    def _capture(self) -> PinnedSnapshot:
        configuration = self.replica.configuration_at(self.applied_index)
        encoded_configuration = configuration.encode() if configuration.voters else b""
        marks = self.history.compact(self.applied_index)
        return PinnedSnapshot(
            index=self.applied_index,
            term=self.applied_term,
            log_bytes=self.bytes_since_snapshot,
            header=SnapshotHeader(self.time_ms, encoded_configuration, self.store.cluster_format, marks),
            chunks=self.store.snapshot(),
        )

    def _is_snapshot_behind(self) -> bool:
        return self._pin is not None and self._pin.holds_writes()

    def on_snapshot_taken(self, pinned: PinnedSnapshot, size_bytes: int) -> None:
        assert pinned.index >= self.snapshot_index, (pinned.index, self.snapshot_index)
        self.bytes_since_snapshot -= pinned.log_bytes
        self.snapshot_index = pinned.index
        self.snapshot_bytes = size_bytes
        self._log_cache.on_compacted(pinned.index)

    def evict_entries(self) -> None:
        """Let the replica drop entries that exceed this group's share of the log cache, if all members applied them.

        A follower must wait for the others too. It may become the leader while one of them is behind, and writes would
        then stop until it had taken and sent a snapshot.
        """
        if not self._log_cache.is_over_limit(self.shard_count):
            return
        peers = [node for node in self.replica.configuration().members if node != self.node_id]
        max_index = min([self.applied_index, *[self._host.peers.reported_index(self.group_id, peer) for peer in peers]])
        if index := self._log_cache.take_evictable_index(max_index, self.shard_count):
            self._driver.step(self.group_id, EvictEntries(index))

    def on_peer_lost(self, peer: NodeId, direction: Direction) -> None:
        self.history.record_acknowledgements()
        self.proposals.on_peer_lost(peer, direction, self.leadership)

    def tick(self, now_ms: int) -> None:
        self.proposals.tick(now_ms)
        self.frontend.tick(now_ms)
        self._request_first_read_index()

    def is_installing(self) -> bool:
        """Return whether a snapshot from a peer is about to replace the store."""
        return self._installing_index > 0

    def is_replaying(self) -> bool:
        """Return whether the store still lacks entries that this node had applied before it restarted."""
        return self.applied_index < self._recovered_applied_index

    def is_mid_entry(self) -> bool:
        """Return whether an entry is partially applied, in which case no snapshot can be taken."""
        return self._current_entry is not None

    def stop(self) -> None:
        """Stop applying entries, reject queued commands, and report commands in flight as having an unknown outcome.

        The store may hold part of an entry afterwards. The driver keeps running while the frontends close, so it must
        not apply later entries on top of that state. The next start replays them from the log.
        """
        self._stopped = True
        self._abandon_entry()
        self.proposals.reject_pending(RejectReason.STOPPING)
        self.proposals.abandon_in_flight()

    def on_removed(self) -> None:
        """Report that a stopped replica knows no leader, so that the requests which still hold it go elsewhere."""
        if self.leadership.leader is not None:
            self._update_leadership(Leadership(Role.FOLLOWER, None, self.leadership.term))

    # --- internals ---------------------------------------------------------------------------

    def _update_leadership(self, leadership: Leadership) -> None:
        previous, self.leadership = self.leadership, leadership
        if (previous.leader, previous.term) != (leadership.leader, leadership.term):
            _log.info(
                "group %d (%s): %s, leader %s, this node is %s",
                self.group_id,
                self.name,
                self.protocol.describe_term(leadership.term),
                "none" if leadership.leader is None else leadership.leader,
                leadership.role.value,
            )
            self.proposals.on_leadership_change(leadership)
            if leadership.leader is None and self._confirmed_reads:
                self._fail_reads_beyond(self.replica.status().commit_index)
        self._host.monitor.on_leadership_change(self.name, previous, leadership)
        self.frontend.on_leadership_change(leadership)
        self._request_first_read_index()

    def _request_first_read_index(self) -> None:
        """Keep one read index pending until the replica has caught up. No client reads from a node that is unready."""
        if self.has_applied_read_index or self.leadership.leader is None:
            return
        if not (self._queued_reads or self._in_flight_reads or self._confirmed_reads):
            self.read_index(lambda is_confirmed: None)

    def _continue_entry(self, deadline_s: float) -> bool:
        """Continue applying the current entry, if any. Return False if part of it is left for a later iteration."""
        if self._current_entry is not None:
            clock = self._runtime.clock
            try:
                for _ in self._current_entry:
                    if clock() >= deadline_s or self._awaits_format():
                        return False
            except UndecodableCommandError as error:
                raise UnknownFormatError(
                    f"entry {self.applied_index + 1} in the log of {self.name} is committed, but Quorate {__version__} "
                    f"cannot decode it ({error}). It was probably written by a newer release: install that release "
                    f"on this node ({docs_link('operations/upgrade.md')})"
                ) from error
            self._current_entry = None
        return True

    def _awaits_format(self) -> bool:
        if self._awaited_format and self._awaited_format <= self._formats.format():
            self._awaited_format = 0
        return self._awaited_format > 0

    def _apply_entry(self, entry: Entry) -> Iterator[None]:
        """Apply an entry in steps, yielding whenever a batch has commands left or the format must be raised first."""
        assert entry.index == self.applied_index + 1, (entry.index, self.applied_index)
        large_origins: list[NodeId] = []
        if entry.payload and entry.payload[:1] != CONFIG_PREFIX:
            payload = self._codec.decode(entry.payload)
            if payload.format > self.store.cluster_format:
                if payload.format > self._formats.format():
                    self._awaited_format = payload.format
                    self._formats.request(payload.format)
                    yield
                self.store.cluster_format = payload.format
            self.time_ms = time_ms = max(self.time_ms, payload.time_ms)
            max_commands = self._apply_limits.batch_size
            if len(entry.payload) >= LARGE_COMMAND_BYTES:
                large_origins = self._apply_lag.before_apply(entry.index, payload.batches)
            for batch in payload.batches:
                commands, waiters = batch.commands, self.proposals.take_waiters(batch)
                if batch.origin != self.node_id:
                    self.expedite_commit_notifications()
                start = 0
                while start < len(commands):
                    # If the store raises an exception, the outcome of the commands that it was applying is unknown too.
                    self._unapplied_waiters = waiters[start:] if waiters is not None else ()
                    results = self.store.apply(commands[start : start + max_commands], time_ms)
                    end = start + len(results)
                    applied_waiters = None
                    if waiters is not None:
                        applied_waiters, self._unapplied_waiters = waiters[start:end], waiters[end:]
                    if results:
                        self.frontend.on_applied(results, applied_waiters)
                    start = end
                    if start < len(commands):
                        yield
            self.bytes_since_snapshot += len(entry.payload)
        self._log_cache.on_applied(entry.index, len(entry.payload), self.shard_count)
        self.applied_index = entry.index
        self.applied_term = entry.term
        if len(entry.payload) >= LARGE_COMMAND_BYTES:
            self._apply_lag.notify_applied(large_origins)
            self.check_apply_lag()
        if entry.index == self._checksum_index:
            self.corruption_checker.compute_checksum()
        if self._pin is not None and entry.index == self._pin.index:
            self._pin.on_captured(self._capture())

    def _holds_partial_entry(self) -> bool:
        return self._current_entry is not None or self._entry_abandoned

    def _abandon_entry(self) -> None:
        """Stop applying the current entry, and report the rest of its current batch as having an unknown outcome."""
        self._entry_abandoned = self._holds_partial_entry()
        self._current_entry = None
        waiters, self._unapplied_waiters = self._unapplied_waiters, ()
        if waiters:
            self.frontend.on_outcome_unknown(waiters)

    def _fail_reads_beyond(self, commit_index: int) -> None:
        """Fail the confirmed reads whose entries this node cannot receive, for lack of a leader or of disk space."""
        reads = self._confirmed_reads
        self._confirmed_reads = [item for item in reads if item[0] <= commit_index]
        for index, callbacks in reads:
            if index > commit_index:
                for callback in callbacks:
                    callback(False)

    def _complete_reads(self) -> None:
        """Invoke the callbacks of the confirmed reads whose read index has been applied."""
        ready = [item for item in self._confirmed_reads if item[0] <= self.applied_index]
        if not ready:
            return
        self.has_applied_read_index = True
        self._confirmed_reads = [item for item in self._confirmed_reads if item[0] > self.applied_index]
        for _, callbacks in ready:
            for callback in callbacks:
                callback(True)

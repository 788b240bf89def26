"""One node: its parts, put together, started and stopped in order.

A node that belongs to no cluster yet has no groups: it only shakes hands, until it has met
the first members or was let in by one (`roster`), and then starts its groups.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from quorate._version import __version__
from quorate.consensus.api.records import Recovered
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Message,
    PeerLost,
    Receive,
    ReplicaConfig,
    Role,
    SendSnapshot,
)
from quorate.consensus.paxos import flexible
from quorate.consensus.registry import PROTOCOLS
from quorate.net.peer.connection import Direction
from quorate.net.peer.handshake import Handshake, LocalIdentity
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.shared_secret_auth import Secret
from quorate.net.peer.snapshot_transfer import TransferReceiver
from quorate.net.peer.transport import Links
from quorate.net.server.errors import ContainedError
from quorate.net.server.input_scheduler import Turns
from quorate.node.admin.cluster_api import DoorRequests
from quorate.node.admin.console import Console
from quorate.node.admin.operations import Operations
from quorate.node.admin.server import AdminListener, AdminPages, Kept, observing_pages
from quorate.node.admin.status_stream import Lookout
from quorate.node.config.address import NO_ADDRESS, Address
from quorate.node.config.config import NodeConfig, protections, settings_of
from quorate.node.config.protocols import CLUSTER_GROUP, CLUSTER_SERVICE, deciding_quorums, quorum_sizes
from quorate.node.data_dir import OpenFolder, give_up, open_folder
from quorate.node.host.environment import Environment
from quorate.node.membership.peer_admission import Roster, Standing
from quorate.node.membership.peer_status import Neighbours
from quorate.node.membership.reconciler import Steering
from quorate.node.monitor import SelfWatch
from quorate.node.monitoring.metrics import MetricsPage
from quorate.node.replication.decode_check import check_log
from quorate.node.replication.disk_full import DiskRoom
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.leader_transfer import HandOvers
from quorate.node.replication.messages import (
    NODE_MESSAGES,
    FrameReader,
    Look,
    Met,
    PayloadCodec,
    Positions,
    Report,
    Room,
    Stopping,
    Yield,
)
from quorate.node.replication.outbox import Outbox
from quorate.node.replication.snapshotter import DamagedData, Snapshotter
from quorate.node.security.authorizer import Gate
from quorate.node.security.context import Guards
from quorate.services.api import DoorConfig, Group, Service
from quorate.services.membership.frontend import ClusterDoor
from quorate.services.membership.store import ClusterStore
from quorate.storage.datadir.quarantine import was_set_aside
from quorate.storage.snapshots import SnapshotInfo

_log = logging.getLogger(__name__)

TICK_INTERVAL_S = 0.05
LINK_INTERVAL_MS = 250
MAX_STOP_WAIT_MS = 800
FORMAT_RETRY_MS = 5_000
MAX_PEER_FRAME_BYTES = 256 << 20
"""Above what one flush may hold for a peer: `limits.max_in_flight_bytes` and one entry more."""


@dataclass(frozen=True, slots=True)
class HostedService:
    """A service, the id of the group that replicates it, and where its door listens, if it does."""

    group_id: int
    service: Service
    host: str = ""
    port: int = 0


class Node:
    """A member of a cluster.  `start`, then wait for `failed` or your own reasons, then `stop`."""

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        services: list[HostedService],
        protocols: Mapping[str, ConsensusProtocol] = PROTOCOLS,
        *,
        guards: Guards | None = None,
    ) -> None:
        self.config = config
        self.failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self._environment = environment
        self._services = services
        guards = self._guards = guards or Guards(Gate(config))
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        cluster = Service(CLUSTER_SERVICE, lambda: self.members, self._create_cluster_door)
        self._hosted = [*services, HostedService(CLUSTER_GROUP, cluster)]
        services_by_group = {hosted.group_id: hosted.service.name for hosted in self._hosted}
        self._watch = SelfWatch(config, [*services_by_group.values()], self._now_ms, environment.wall_ms)
        self._turns = Turns(environment.clock, self._loop.call_soon)
        self._tick_handle: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._opening: list[asyncio.Task[None]] = []
        self._saving_members: asyncio.Task[None] | None = None
        self._saving_format: asyncio.Task[None] | None = None
        self._wanted_format = 0
        self._format_retry_ms = 0
        self._serving = False
        self._stopping = False
        self._link_ms = 0
        folder = self._folder = open_folder(environment.disk, config, services_by_group.values(), self._random_hex)
        self._identity, self._log, self._snapshots = folder.identity, folder.log, folder.snapshots
        self._protocols = {
            group: named_protocol(folder.protocols[of], protocols) for group, of in services_by_group.items()
        }
        self.members = ClusterStore()
        """Who belongs to the cluster, as far as this node has applied it."""
        self._roster = Roster(
            config,
            self._identity,
            self.members,
            [hosted.service.name for hosted in services],
            __version__,
            was_set_aside(environment.disk),
            self._now_ms,
            self._became_member,
            self._fail,
            lambda: self.cluster_door.leadership.leader if self.cluster_door is not None else None,
        )
        proof = Secret(guards.secret, environment.random) if guards.secret is not None else None
        handshake = self.handshake = Handshake(self._roster, proof, guards.tls.get("peer"))
        self._links = Links(handshake, self, MAX_PEER_FRAME_BYTES)
        outbox = Outbox(self._links)
        self._driver = Driver(self._log, outbox, self._watch.stalls, environment.clock, self._send_snapshot, self._fail)
        self._groups: dict[int, ReplicatedGroup] = {}
        self._room = DiskRoom(self._log, self._links, self._driver.schedule)
        self._host = _Host(self, folder, self._driver, outbox, self._room, self._watch, environment)
        self.cluster_door: ClusterDoor | None = None
        """Where changes of the members are asked for; None while this node belongs to no cluster."""
        self._steering: Steering | None = None
        longest_ms = config.timing.longest_election_timeout_ms
        self.hand_overs = HandOvers(self._host, self._links, self._watch.handed_over, longest_ms)
        self.snapshotter = self._build_snapshotter()
        transfers = TransferReceiver(self._snapshots, services_by_group, self.snapshotter.arrived, self._roster.knows)
        reader = FrameReader(self._protocols, self._host.payloads)
        self._listener = PeerListener(handshake, self, transfers, reader.read, MAX_PEER_FRAME_BYTES, self._turns)
        chronicle = self.chronicle = self._watch.chronicle
        self.neighbours = Neighbours(
            self._roster, self._links, self._listener, self._groups, self._host, chronicle.stops
        )
        self.lookout = Lookout(config.node, self._report, chronicle, self._links, self._driver.schedule)
        self.admin_pages = self._pages()
        self._admin = AdminListener(self.admin_pages, self._turns)

    def _pages(self) -> AdminPages:
        gate, audit = self._guards.gate, self._guards.audit
        if self.config.listen.admin == NO_ADDRESS:
            return AdminPages({}, gate)  # metrics take long to import
        # A simulated node has no process to tell of.
        metrics = MetricsPage(self.status, self._watch.metrics, of_process=self._environment.process_id != 0)
        hello = {"node": self.config.node, "cluster": self.config.cluster, "version": __version__}
        console = Console(gate, self.lookout, self.groups, hello, self._now_ms, audit)
        pages = {
            **observing_pages(self.status, Kept(metrics.render, self._now_ms)),
            **self.operations.pages(),
            ("POST", "/delete"): console.delete,
            ("POST", "/unlock"): console.unlock,
        }
        return AdminPages(pages, gate, audit, console)

    @property
    def operations(self) -> Operations:
        """What people may ask, whichever listener they ask at."""
        return Operations(self)

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def _random_hex(self) -> str:
        return f"{self._environment.random.getrandbits(128):032x}"

    # --- building ----------------------------------------------------------------------------

    def _replica_config(self) -> ReplicaConfig:
        timing, limits = self.config.timing, self.config.limits
        return ReplicaConfig(
            node_id=self.config.node,
            initial=self._roster.initial(),
            incarnation=self._identity.incarnation,
            election_timeout_ms=timing.election_timeout_ms,
            max_election_timeout_ms=timing.longest_election_timeout_ms,
            heartbeat_interval_ms=timing.heartbeat_interval_ms,
            max_bytes_in_flight=limits.max_in_flight_bytes,
            max_message_bytes=limits.max_message_bytes,
            max_uncommitted_bytes=limits.max_uncommitted_bytes,
            max_tail_bytes=limits.max_log_cache_bytes,
        )

    def _build_snapshotter(self) -> Snapshotter:
        return Snapshotter(
            self._groups,
            self._snapshots,
            self._log,
            self._host,
            self._links,
            self.handshake,
            self._watch.metrics,
            self.config.storage.snapshot_threshold_bytes,
            self._fail,
        )

    def _build_group(self, hosted: HostedService, recovered: Recovered, store: Any) -> ReplicatedGroup:
        group = ReplicatedGroup(
            hosted.group_id,
            hosted.service.name,
            self._protocols[hosted.group_id],
            self._replica_config(),
            recovered,
            store,
            self._host,
            self._environment,
            self.config.limits.leader_wait_timeout_ms,
        )
        group.attach(hosted.service.create_door(store, group, self._door_config(hosted)))
        return group

    def _build_steering(self) -> Steering:
        assert self.cluster_door is not None
        return Steering(
            self.config,
            self._identity,
            self._roster,
            self.members,
            self.cluster_door,
            self._groups,
            self._host,
            self._listener.incarnation_of,
            lambda: self.neighbours.newest_members,
            self._watch.metrics,
        )

    def _create_cluster_door(self, store: ClusterStore, group: Group, config: DoorConfig) -> ClusterDoor:
        door = self.cluster_door = ClusterDoor(store, group, config)
        door.changed.append(self._members_changed)
        return door

    def _door_config(self, hosted: HostedService) -> DoorConfig:
        config = self.config
        return DoorConfig(
            host=hosted.host,
            port=hosted.port,
            admin=str(config.listen.admin),
            max_frame_bytes=config.limits.max_request_bytes,
            max_connections=config.limits.max_connections,
            max_requests_in_flight=config.limits.max_requests_in_flight,
            max_unread_bytes=config.limits.max_output_buffer_bytes,
            quota_bytes=config.limits.quota_bytes,
            margin_ms=2 * config.timing.election_timeout_ms,
            cluster_id=self._identity.cluster_id,
            cluster=DoorRequests(self, hosted.service.name, self._guards.gate),
            figures=self._watch.metrics,
            turns=self._turns,
            credentials=self._guards.credentials(hosted.service.name),
            audit=self._guards.audit,
        )

    # --- life --------------------------------------------------------------------------------

    async def start(self) -> None:
        """Load, join the cluster, serve.  Raises OSError, UnknownFormat, DamagedData, CorruptSnapshot.

        Where this node belongs to no cluster yet, it serves as soon as it does.
        """
        if self._environment.owns_loop:
            self._loop.set_exception_handler(self._handle_loop_exception)
        self._roster.tick(self._now_ms())
        member = self._roster.standing is Standing.MEMBER
        if member:
            await self._start_groups()
        listen = self.config.listen
        if self._guards.audit is not None:
            self._listener.turned_away = partial(self._guards.audit.turn_away, "peer")
        if listen.peer != NO_ADDRESS:
            await self._listener.start(listen.peer.host, listen.peer.port)
        if listen.admin != NO_ADDRESS:
            await self._admin.start(listen.admin.host, listen.admin.port, self._guards.credentials("admin"))
        if member:
            await self._open_doors()
        else:
            _log.info("%s: %s", self._roster.standing.value, self._roster.waiting_for())
        self._links.start()
        self.neighbours.link()
        if self.handshake.tls is not None:
            self.handshake.tls.credentials.heard_by[self._links.renew] = None
        if self._environment.watch_loop:
            self._watch.loop.start()
        self._tick()
        if self._roster.standing is Standing.MEMBER and not member:
            # It became one while the listeners opened.
            await self._start_late()

    async def _start_groups(self) -> None:
        loaded = []
        for hosted in self._hosted:
            store = hosted.service.create_store()
            recovered = self._folder.recovered.get(hosted.group_id, Recovered())
            check_log(hosted.service.name, recovered, self._protocols[hosted.group_id], store)
            position = recovered.compacted.position
            snapshot = await self.snapshotter.restore(hosted.group_id, store, position) if position else None
            loaded.append((hosted, recovered, store, snapshot))
        self._folder.check_services(self.members, {served.group_id: served.service.name for served in self._services})
        # All of it could be read: only now is anything changed.
        self._folder.begin_to_write()
        for hosted, recovered, store, snapshot in loaded:
            group = self._groups[hosted.group_id] = self._build_group(hosted, recovered, store)
            if snapshot is not None:
                group.restored(*snapshot)
        self._steering = self._build_steering()
        self._folder.recovered = {}
        self._members_changed()
        # Before any listener: a peer may speak as soon as it can connect.
        self._driver.start(self._groups)
        self._serving = True

    async def _open_doors(self) -> None:
        """Take their addresses now, and serve clients as soon as each group has caught up."""
        for group in self._groups.values():
            await group.door.start()
        patience_ms = self.config.timing.longest_election_timeout_ms
        self._opening = [
            self._spawn(group.open(patience_ms), f"open-{group.service_name}") for group in self._groups.values()
        ]

    def _became_member(self) -> None:
        """The roster's, from a handshake or a tick."""
        if self._tick_handle is not None:
            # No message can come before this task's first turn: it has nothing to load.
            self._spawn(self._start_late(), "start-groups")

    async def _start_late(self) -> None:
        if self._groups:
            return
        await self._start_groups()
        self.neighbours.have_dial_again()
        await self._open_doors()
        _log.info(
            "a member now: serving %s", ", ".join(f"{at.service.name} on {at.host}:{at.port}" for at in self._services)
        )

    async def stop(self) -> None:
        """Leave in order: leaderships first, then clients, then peers, then the disk."""
        self._stopping = True
        if self._serving and not self.failed.done():
            for link in self._links.by_peer.values():
                link.queue((CLUSTER_GROUP, Stopping()))
            # At once: a node that leads nothing is gone in a moment.
            self._links.flush()
            await self._give_up_leaderships("stop", "this node stops")
        if self._tick_handle is not None:
            self._tick_handle.cancel()
        self._watch.loop.stop()
        await self.snapshotter.stop()
        for opening in self._opening:
            opening.cancel()
        if self._serving:
            for group in self._groups.values():
                group.stop()
                await group.door.stop()
        await self._driver.stop()
        for saving in (self._saving_members, self._saving_format):
            if saving is not None:
                await asyncio.wait([saving])
        if self.handshake.tls is not None:
            self.handshake.tls.credentials.heard_by.pop(self._links.renew, None)
        for task in list(self._tasks):
            task.cancel()
        await self._links.stop()
        await self._listener.stop()
        self.lookout.stop()
        await self._admin.stop()
        if self._guards.audit is not None:
            await self._guards.audit.close()
        self._log.close()

    async def _give_up_leaderships(self, kind: str, reason: str) -> None:
        led = [group for group in self._groups.values() if len(group.replica.configuration().voters) > 1]
        # Where all nodes stop at once there is nobody to hand over to, and none of them should wait for that.
        await asyncio.gather(
            *(
                self.hand_overs.hand_over(group, kind, reason, most_ms=MAX_STOP_WAIT_MS)
                for group in led
                if group.leads()
            )
        )

    def _tick(self) -> None:
        now_ms = self._driver.now_ms()
        self._tick_handle = self._loop.call_later(TICK_INTERVAL_S, self._tick)
        try:
            for group in self._groups.values():
                group.tick(now_ms)
            if now_ms >= self._link_ms:
                self._link_ms = now_ms + LINK_INTERVAL_MS
                self.neighbours.link()
                self.neighbours.tell_met()
            if self._steering is None:
                self._roster.tick(now_ms)
            else:
                self._steering.tick(now_ms)
                self.neighbours.tick(now_ms)
                self._watch_itself(now_ms)
                self._watch.sample(now_ms, self.groups())
            self.snapshotter.tick(now_ms)
            if self._room.tick(now_ms):
                for group in self._groups.values():
                    group.disk_filled()
        except Exception as error:
            self._fail(error)

    def _watch_itself(self, now_ms: int) -> None:
        led = [group for group in self._groups.values() if group.leads()]
        wanted = self._watch.tick(now_ms, led)
        if wanted is not None:
            self._spawn(self._watch.hand_all_over(wanted, led, self.hand_overs), "hand-over")

    def _fail(self, error: BaseException) -> None:
        """Stop acting at once: after a bug or a failed disk no further step may vouch for anything."""
        self._driver.halt()
        if not self.failed.done():
            self.failed.set_result(error)

    def _handle_loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an uncaught exception, then close the affected connection or stop the node.

        A callback that raised has abandoned its work halfway, often on behalf of many clients.  If the node kept
        running, their streams would stay open and never receive another message.
        """
        loop.default_exception_handler(context)
        error, transport = context.get("exception"), context.get("transport")
        if transport is not None:
            transport.abort()
        elif "handle" in context and error is not None and not isinstance(error, ContainedError):
            self._fail(error)

    async def prepare_for_pause(self, pause_s: float) -> None:
        """Transfer leadership if blocking the event loop for this long could cause an election."""
        if pause_s * 1000 >= self._watch.stalls.dangerous_ms and not self._stopping:
            await self._give_up_leaderships("gc", "a long garbage collection is due")

    # --- members -----------------------------------------------------------------------------

    def _members_changed(self) -> None:
        """What is known of the members is another."""
        self._roster.store_changed()
        if self._saving_members is None or self._saving_members.done():
            self._saving_members = self._spawn(self._roster.save_members(), "save-members")
        voters = tuple(self.members.voters)
        self._watch.chronicle.members_changed({node: each.voter for node, each in self.members.members.items()})
        self._room.ask_voters(voters, deciding_quorums([of.name for of in self._protocols.values()], voters))
        self.neighbours.link()

    def request_format(self, new: int) -> None:
        """See `GroupHost`. `Neighbours.tick` calls this periodically, which retries a write that failed."""
        self._wanted_format = max(self._wanted_format, new)
        if self._wanted_format <= self._folder.format() or self._stopping or self._now_ms() < self._format_retry_ms:
            return
        if self._saving_format is None or self._saving_format.done():
            self._saving_format = self._spawn(self._save_format(), "save-format")

    async def _save_format(self) -> None:
        try:
            await self._folder.raise_format(self._wanted_format)
        except OSError as error:
            self._format_retry_ms = self._now_ms() + FORMAT_RETRY_MS
            _log.warning("cannot record format %d in the data directory, will retry: %s", self._wanted_format, error)
        self._driver.schedule()

    def hand_over(self, group_id: int, why: str) -> None:
        """GroupHost's."""

        async def hand_over() -> None:
            await self.hand_overs.hand_over(self._groups[group_id], "code", why)

        self._spawn(hand_over(), "hand-over")

    async def _hand_to(self, group: ReplicatedGroup, target: int) -> None:
        if target in group.replica.configuration().voters:
            await self.hand_overs.hand_over(group, "request", "it was asked for", target)

    def ask_leader(self, group: ReplicatedGroup, leader: int, target: int) -> bool:
        """Have another node hand its leadership over.  False where it is not connected."""
        sent = self._host.send(group.group_id, leader, Yield(target))
        self._driver.schedule()
        return sent

    def give_up_data(self, why: str) -> None:
        """GroupHost's `outvoted`."""
        if give_up(self._environment.disk, self._identity.protocol, why):
            self._fail(DamagedData(why))

    # --- LinkEvents --------------------------------------------------------------------------

    def received(self, peer: int, items: list[tuple[int, Message]]) -> None:
        incarnation = self._listener.incarnation_of(peer) or ""
        try:
            for group_id, message in items:
                self._receive(peer, incarnation, group_id, message)
        except Exception as error:
            self._fail(error)

    def _receive(self, peer: int, incarnation: str, group_id: int, message: Message) -> None:
        group = self._groups.get(group_id)
        if type(message) in NODE_MESSAGES:
            self._hear(peer, incarnation, group, message)
        elif group is None or not self._serving:
            self._leave_aside(peer, group_id)
        elif self._log.full and not self._room.takes(message.payload_bytes()):
            # As if lost on the way.  Small messages go on, so that votes and heartbeats survive a full disk.
            group.disk_filled()
        elif self._stopping and message.asks_to_lead():
            return  # the leader has been told, and finds another
        else:
            self._driver.step(group_id, Receive(peer, message, incarnation))

    def _hear(self, peer: int, incarnation: str, group: ReplicatedGroup | None, message: Message) -> None:
        """What nodes say to each other beside consensus."""
        if isinstance(message, Room):
            self._room.hear(peer, message.full)
        elif isinstance(message, Met):
            self._roster.hear_met(peer, incarnation, message.met)
        elif isinstance(message, Stopping):
            self.neighbours.hear_stopping(peer)
        elif isinstance(message, Positions):
            self.neighbours.hear_positions(peer, incarnation, message)
        elif isinstance(message, Look | Report):
            self.lookout.hear(peer, message)
        elif group is None or not self._serving:
            self._leave_aside(peer, None if group is None else group.group_id)
        elif isinstance(message, Yield):
            self._spawn(self._hand_to(group, message.to), "hand-over")
        else:
            group.receive(peer, incarnation, message)

    def _leave_aside(self, peer: int, group_id: int | None) -> None:
        if self._groups:
            _log.warning("node %d sent a message for group %s, which is not here", peer, group_id)

    def burst_ended(self, peer: int) -> None:
        self._driver.flush_now()

    def connected(self, peer: int) -> None:
        self._watch.chronicle.found(peer)
        self._driver.schedule()

    def accepted(self, peer: int) -> None:
        """A peer dialled us, and was let in."""
        self.neighbours.link()

    def lost(self, peer: int, direction: Direction) -> None:
        self._lost(peer, direction, is_there=False)

    def renewed(self, peer: int, direction: Direction) -> None:
        self._lost(peer, direction, is_there=True)

    def _lost(self, peer: int, direction: Direction, *, is_there: bool) -> None:
        try:
            self._room.hear(peer, False)
            self.neighbours.lost(peer)
            if not is_there and direction is Direction.OUTGOING:
                self._watch.chronicle.lost(peer)
            for group_id, group in self._groups.items():
                group.peer_lost(peer, direction)
                # A leader sends again what may have been lost on the way.  A follower has not lost its leader.
                if not is_there or group.leadership.role is Role.LEADER:
                    self._driver.step(group_id, PeerLost(peer))
        except Exception as error:
            self._fail(error)

    def troubled(self, peer: int) -> None:
        self._watch.metrics.peer_troubles["link"] += 1

    # --- tasks -------------------------------------------------------------------------------

    def _send_snapshot(self, group_id: int, wanted: SendSnapshot) -> None:
        self._spawn(self.snapshotter.send(group_id, wanted), f"snapshot-to-{wanted.to}")

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._loop.create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    # --- admin -------------------------------------------------------------------------------

    def groups(self) -> list[ReplicatedGroup]:
        """None before this node belongs to a cluster."""
        return [*self._groups.values()]

    def start_snapshots(self) -> dict[str, Any]:
        """Of each group that has changed since its last one."""
        return {"started": self.snapshotter.ask()}

    def newest_snapshot(self, group: ReplicatedGroup) -> SnapshotInfo | None:
        """Shared cases ask for it by this name."""
        return self.snapshotter.newest(group.group_id)

    def remember_addresses(self, others: Mapping[int, str]) -> None:
        """Where other members are, as an earlier folder of this node knew it."""
        if not self._identity.addresses:
            self._identity.remember_members(others, [])

    def local_identity(self) -> LocalIdentity:
        return self._roster.local()

    def admin_of(self, node: int) -> str:
        return str(self.config.listen.admin) if node == self.config.node else self._roster.admin(node)

    def wall_ms(self) -> int:
        return self._environment.wall_ms()

    def reset_longest_stop(self) -> dict[str, Any]:
        longest_ms = self._watch.loop.longest_stop_ms
        self._watch.loop.reset()
        return {"event_loop_max_stall_ms": longest_ms}

    def _report(self) -> dict[str, Any]:
        """For the console."""
        sync = self._watch.metrics.log_sync
        took_ms = sorted(ms for group in self._groups.values() for ms in group.proposals.durations_ms())
        return {
            **self.status(),
            "at_ms": self.wall_ms(),
            "syncs": sync.count,
            "sync_s": sync.sum_s,
            "writes_ms": [took_ms[len(took_ms) // 2], took_ms[len(took_ms) * 99 // 100]] if took_ms else None,
            "cpu_s": time.process_time() if self._environment.process_id else 0.0,
        }

    @cached_property
    def _configuration(self) -> dict[str, Any]:
        """The part of the status that describes the configuration.  It holds paths of secrets, never secrets."""
        return {"settings": settings_of(self.config), "protections": protections(self.config)}

    def status(self) -> dict[str, Any]:
        """All that this node knows of itself, for people and programs (docs/operations.md)."""
        config = self.config
        groups = [group.describe() for group in self._groups.values()]
        # The first service's group speaks for the node where only one can.
        first: Mapping[str, Any] = groups[0] if groups else {}
        return {
            **self._roster.describe(),
            "failure": str(self.failed.result()) if self.failed.done() else None,
            "pid": self._environment.process_id,
            "uptime_s": round(self._loop.time() - self._started_s, 3),
            "role": first.get("role", self._roster.standing.value),
            "leader": first.get("leader"),
            "term": first.get("term", 0),
            "ready": first.get("ready", False),
            "protocol_state": first.get("protocol_state", {}),
            "members": self._roster.describe_members(self.neighbours.alive()),
            "groups": groups,
            **self._driver.describe(),
            **self._configuration,
            "trusted_cas": {listener: files.trusted_cas for listener, files in self._guards.tls.items()},
            "certificate_expiry_s": {listener: files.end_s for listener, files in self._guards.tls.items()},
            "event_loop_max_stall_ms": round(self._watch.loop.longest_stop_ms, 3),
            "endpoints": {
                "peer": str(config.listen.peer),
                "admin": str(config.listen.admin),
                **{hosted.service.name: str(Address(hosted.host, hosted.port)) for hosted in self._services},
            },
        }


def named_protocol(name: str, protocols: Mapping[str, ConsensusProtocol]) -> ConsensusProtocol:
    """One of these, or Multi-Paxos with quorums of the sizes that the name tells."""
    sizes = quorum_sizes(name)
    return protocols[name] if sizes is None or name in protocols else replace(flexible(*sizes), name=name)


class _Host:
    """The node as its groups see it (`node.ports.GroupHost`)."""

    def __init__(
        self,
        node: Node,
        folder: OpenFolder,
        driver: Driver,
        outbox: Outbox,
        room: DiskRoom,
        watch: SelfWatch,
        environment: Environment,
    ) -> None:
        self.payloads = PayloadCodec()
        self.now_ms = driver.now_ms
        self.wall_ms = environment.wall_ms
        self.clock = environment.clock
        self.step = driver.step
        self.schedule = driver.schedule
        self.schedule_in = driver.schedule_in
        self.hurry = outbox.hurry
        self.when_durable = driver.when_durable
        self.send = outbox.send
        self.tell_applied = lambda to: node.neighbours.tell_applied(to)
        self.have_applied = lambda *asked: node.neighbours.have_applied(*asked)
        self.install_snapshot = lambda group_id, position: node.snapshotter.install(group_id, position)
        self.led = watch.led
        self.hand_over = node.hand_over
        self.outvoted = node.give_up_data
        self.format = folder.format
        self.request_format = node.request_format
        self.use_format = folder.use_format
        self.own_disk_full = room.own_full
        self.refuses_writes = room.refuses_writes

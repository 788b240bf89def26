"""Runs a group leader's part of a sharded backup: it pauses writes, takes a snapshot, and serves it to the coordinator.

See `coordinator` for the protocol. One task serves each group of each cut. The task owns the freeze, the pinned state
and the open file, so cancelling it releases all three. It also ends by itself if the coordinator falls silent.

The pinned state is written as an ordinary snapshot, which also compacts the log. It is served from the open file, which
stays readable if a newer snapshot replaces it or the replica moves away. A slow download thus costs no memory here.
If the disk has no space for the file, the snapshot is instead produced as it is read, and the state stays pinned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

from quorate.consensus.api.replica import NodeId
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import BackupRequest, BackupResponse, BackupStep
from quorate.node.storage.snapshotter import SnapshotError, Snapshotter
from quorate.storage.backup import CHUNK_BYTES, UNKNOWN_SIZE, BackupGroup, is_valid_chunk
from quorate.storage.disk.api import File
from quorate.storage.snapshots import SnapshotStream

FREEZE_TIMEOUT_S: Final = 0.5
"""The longest time for which one cut holds back a group's writes. It allows for a round trip between continents."""
RESERVATION_TIMEOUT_S: Final = 10.0
"""A reservation ends if the cut is not complete after this time."""
DOWNLOAD_TIMEOUT_S: Final = 120.0
"""A snapshot is released after this time without a request. The coordinator is silent while its client is."""


@dataclass(slots=True)
class _Reservation:
    """One group's part in one cut."""

    coordinator: NodeId
    request: BackupRequest
    """The latest request that the task has taken."""
    group: ReplicatedGroup
    term: int
    task: asyncio.Task[None] | None = None
    expiry: asyncio.Timeout | None = None
    awaited: tuple[BackupStep, asyncio.Future[BackupRequest]] | None = None
    """The step for which the task waits."""
    written: tuple[BackupGroup, File | SnapshotStream] | None = None
    problem: str = ""


class BackupParticipant:
    """Serves the requests of backup coordinators for the groups that this node leads."""

    def __init__(
        self,
        groups: Mapping[int, ReplicatedGroup],
        snapshotter: Snapshotter,
        spawn: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]],
        send: Callable[[NodeId, BackupResponse], bool],
    ) -> None:
        self._groups = groups
        self._snapshotter = snapshotter
        self._spawn = spawn
        self._send = send
        self._reservations: dict[tuple[NodeId, int, int], _Reservation] = {}
        """The reservations by coordinator, cut ID and group."""

    def on_request(self, sender: NodeId, request: BackupRequest) -> None:
        reservation = self._reservations.get((sender, request.cut_id, request.group))
        response: BackupResponse | None = None
        if request.step is BackupStep.RELEASE:
            if reservation is not None and reservation.task is not None:
                reservation.task.cancel()
        elif reservation is not None:
            response = self._continue(reservation, request)
        elif request.step is BackupStep.RESERVE:
            response = self._reserve(sender, request)
        else:
            response = BackupResponse(request, "the node restarted, lost its replica, or waited too long for a request")
        if response is not None:
            self._send(sender, response)

    def _reserve(self, sender: NodeId, request: BackupRequest) -> BackupResponse | None:
        group = self._groups.get(request.group)
        if group is None or not group.is_ready_leader():
            return BackupResponse(request, should_retry=True)
        key = sender, request.cut_id, request.group
        reservation = self._reservations[key] = _Reservation(sender, request, group, group.leadership.term)
        reservation.task = self._spawn(self._serve(reservation), "backup")
        reservation.task.add_done_callback(lambda _: self._reservations.pop(key))
        return None

    def _continue(self, reservation: _Reservation, request: BackupRequest) -> BackupResponse | None:
        """Return the response to a request, or None if the reservation's task responds."""
        if reservation.problem:
            return BackupResponse(request, reservation.problem)
        if request.step is BackupStep.RESERVE:
            # The first response was late or lost. Leadership is confirmed again at the end of the cut.
            return None if reservation.awaited is None else BackupResponse(request)
        if request.step in (BackupStep.FREEZE, BackupStep.RESUME):
            awaited = reservation.awaited
            if awaited is None or awaited[0] is not request.step or awaited[1].done():
                return BackupResponse(request, "the freeze of its writes expired")
            awaited[1].set_result(request)
            return None
        if reservation.expiry is not None and not reservation.expiry.expired():
            reservation.expiry.reschedule(asyncio.get_running_loop().time() + DOWNLOAD_TIMEOUT_S)
        if request.step is BackupStep.KEEP_ALIVE:
            return None
        if reservation.written is None:
            return BackupResponse(request, "" if request.step is BackupStep.DESCRIBE else "there is no snapshot yet")
        snapshot, file = reservation.written
        if request.step is BackupStep.DESCRIBE:
            return BackupResponse(request, snapshot=snapshot)
        try:
            data = file.read_at(request.offset, CHUNK_BYTES)
        except OSError as error:
            return BackupResponse(request, f"its snapshot cannot be read: {error}")
        is_complete = is_valid_chunk(snapshot, request.offset, len(data))
        return (
            BackupResponse(request, data=data) if is_complete else BackupResponse(request, "its snapshot is truncated")
        )

    async def _serve(self, reservation: _Reservation) -> None:
        """Take part in the cut, and keep its outcome until the task is cancelled or the reservation expires."""
        try:
            async with asyncio.timeout(RESERVATION_TIMEOUT_S) as reservation.expiry:
                try:
                    await self._take_snapshot(reservation)
                except (SnapshotError, OSError) as error:
                    if reservation.request.step is BackupStep.RESERVE:
                        response = BackupResponse(reservation.request, str(error), should_retry=True)
                        self._send(reservation.coordinator, response)
                        return
                    reservation.problem = str(error)
                    self._send(reservation.coordinator, BackupResponse(reservation.request, reservation.problem))
                await asyncio.get_running_loop().create_future()
        except TimeoutError:
            pass
        finally:
            reservation.problem = "the backup was abandoned"
            if reservation.written is not None:
                reservation.written[1].close()

    async def _take_snapshot(self, reservation: _Reservation) -> None:
        group, snapshotter = reservation.group, self._snapshotter
        async with snapshotter.reserve(group):
            await _confirm_leadership(reservation)  # This also wakes the group.
            await self._respond_and_wait(reservation, BackupStep.FREEZE)
            group.proposals.freeze()
            try:
                async with asyncio.timeout(FREEZE_TIMEOUT_S):
                    await self._respond_and_wait(reservation, BackupStep.RESUME)
            except TimeoutError:
                raise SnapshotError(f"the freeze of its writes expired after {FREEZE_TIMEOUT_S:g} s") from None
            finally:
                group.proposals.unfreeze()
            assert reservation.expiry is not None
            reservation.expiry.reschedule(asyncio.get_running_loop().time() + DOWNLOAD_TIMEOUT_S)
            _check_leadership(reservation)
            async with group.pin(group.replica.status().last_index) as pinned:
                await _confirm_leadership(reservation)
                members = b""
                if group.group_id == CLUSTER_GROUP:
                    [members] = pinned.chunks = [*pinned.chunks]
                self._send(reservation.coordinator, BackupResponse(reservation.request, data=members))
                if snapshotter.lacks_space([group]):
                    snapshot = BackupGroup(group.group_id, group.service_name, pinned.index, pinned.term, UNKNOWN_SIZE)
                    reservation.written = snapshot, pinned.stream(group.group_id, group.service_name)
                    try:
                        await asyncio.get_running_loop().create_future()
                    finally:
                        reservation.problem = "the backup was abandoned"  # The store is about to be unpinned.
                info = await snapshotter.write_pinned(group, pinned)
            snapshot = BackupGroup(info.group, info.service, info.index, info.term, info.size_bytes)
            reservation.written = snapshot, snapshotter.open(info)

    async def _respond_and_wait(self, reservation: _Reservation, step: BackupStep) -> None:
        """Confirm the current request, and wait for the request of the next step."""
        request: asyncio.Future[BackupRequest] = asyncio.get_running_loop().create_future()
        reservation.awaited = step, request
        self._send(reservation.coordinator, BackupResponse(reservation.request))
        reservation.request = await request


async def _confirm_leadership(reservation: _Reservation) -> None:
    """Raise `SnapshotError` unless a quorum confirms that no other leader had taken over before this call."""
    confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    reservation.group.read_index(lambda is_confirmed: None if confirmed.done() else confirmed.set_result(is_confirmed))
    if not await confirmed:
        raise SnapshotError("no quorum confirmed the leader")
    _check_leadership(reservation)


def _check_leadership(reservation: _Reservation) -> None:
    group = reservation.group
    if not group.is_ready_leader() or group.leadership.term != reservation.term:
        raise SnapshotError("the leader changed")

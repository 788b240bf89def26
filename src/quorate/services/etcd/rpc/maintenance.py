"""The handlers of etcd's Maintenance service: status, alarms, snapshots, hashes and leadership transfer.

Requests that read the whole store run alongside normal traffic. Together they perform one step of about a millisecond
per event loop iteration, however many of them there are.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import Final

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import Group
from quorate.services.cluster_admin import ClusterAdmin, ClusterChangeError, ClusterErrorCode
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.backup.bbolt.writer import DatabaseWriter
from quorate.services.etcd.backup.bbolt_export import build_buckets, hash_all, hash_kv
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.range import revision_error
from quorate.services.etcd.pipeline.async_handlers import AsyncCall, RpcError, async_handler
from quorate.services.etcd.pipeline.decode import UnaryHandler, decode
from quorate.services.etcd.pipeline.proposer import Proposer
from quorate.services.etcd.rpc.member_info import MemberDirectory
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.export import StoreExport
from quorate.services.etcd.store.store import EtcdStore

ETCD_VERSION: Final = "3.5.33"
"""The etcd release whose behavior and error messages this service follows. Clients enable features based on it.

kubeadm 1.34 rejects versions before 3.5.24. From 3.5.13 on, kube-apiserver serves consistent reads from its cache and
relies on watch progress requests for that (`feature_support_checker.go`).
"""
STORAGE_VERSION: Final = "3.5.0"
"""The schema version of the database file that Snapshot returns."""
SNAPSHOT_CHUNK_BYTES: Final = 64 << 10
"""Snapshot bytes per message. Many clients reject messages larger than 4 MiB."""
SNAPSHOT_GRACE_S: Final = 60.0
MIN_SNAPSHOT_BYTES_PER_S: Final = 256 << 10
"""A snapshot is aborted if its client falls `SNAPSHOT_GRACE_S` behind this rate, because it prevents the store from
freeing compacted versions.
"""
MAX_EXPORTS: Final = 32
"""Limit on concurrent calls that read the whole store. Each holds a list of all leases."""

_log = logging.getLogger("quorate.etcd")


class MaintenanceServer:
    """Serves etcd's Maintenance RPCs, such as Status, Alarm, Snapshot, HashKV and MoveLeader."""

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        cluster: ClusterAdmin,
        members: MemberDirectory,
        proposer: Proposer,
        header: HeaderWriter,
        quota: StorageQuota,
        scheduler: Scheduler,
    ) -> None:
        self._store = store
        self._group = group
        self._cluster = cluster
        self._members = members
        self._proposer = proposer
        self._header = header
        self._quota = quota
        self._scheduler = scheduler
        self._exports: dict[asyncio.Timeout, int] = {}
        """The timeout of each export in progress, with the value of `EtcdStore.released_bytes` at its start."""

    def unary_methods(self) -> Mapping[str, UnaryHandler]:
        return {
            "/etcdserverpb.Maintenance/Status": self.status,
            "/etcdserverpb.Maintenance/Alarm": self.alarm,
            "/etcdserverpb.Maintenance/Defragment": self.defragment,
            "/etcdserverpb.Maintenance/Downgrade": self.downgrade,
        }

    def streaming_methods(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        return {
            "/etcdserverpb.Maintenance/Snapshot": async_handler(pb.SnapshotRequest, self._snapshot),
            "/etcdserverpb.Maintenance/Hash": async_handler(pb.HashRequest, self._hash),
            "/etcdserverpb.Maintenance/HashKV": async_handler(pb.HashKVRequest, self._hash_kv),
            "/etcdserverpb.Maintenance/MoveLeader": async_handler(pb.MoveLeaderRequest, self._move_leader),
        }

    # --- status ------------------------------------------------------------------------------

    def status(self, call: Call, message: bytes) -> None:
        if decode(pb.StatusRequest, call, message) is None:
            return
        group_status = self._group.describe()
        leader = self._group.leadership.leader
        size_bytes = self._store.size_bytes
        errors = [EtcdError.NO_LEADER.message] if leader is None else []
        for alarm in self.active_alarms():
            # Match Go's text format for the message, which omits zero fields.
            member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
            errors.append(f"{member}alarm:{pb.AlarmType.Name(alarm.alarm)} ")
        response = pb.StatusResponse(
            header=self._header.message(self._store.revision),
            version=ETCD_VERSION,
            dbSize=size_bytes,
            dbSizeInUse=size_bytes,
            leader=0 if leader is None else self._members.member_id(leader),
            raftIndex=group_status.commit_index,
            raftAppliedIndex=group_status.applied_index,
            raftTerm=self._header.term,
            isLearner=self._group.node_id in group_status.learners,
            errors=errors,
            storageVersion=STORAGE_VERSION,
            dbSizeQuota=self._quota.limit_bytes,
            downgradeInfo=pb.DowngradeInfo(enabled=False),
        )
        call.reply(response.SerializeToString())

    # --- alarms ------------------------------------------------------------------------------

    def alarm(self, call: Call, message: bytes) -> None:
        """List, raise or disarm alarms.

        An alarm raised by a client is stored until it is disarmed. An automatic alarm clears when its cause does.
        """
        request = decode(pb.AlarmRequest, call, message)
        if request is None:
            return
        if request.action != pb.AlarmRequest.GET:
            self._proposer.propose(commands.ALARM + message, call)
            return
        matching = [alarm for alarm in self.active_alarms() if request.alarm in (pb.NONE, alarm.alarm)]
        header = self._header.message(self._store.revision)
        call.reply(pb.AlarmResponse(header=header, alarms=matching).SerializeToString())

    def active_alarms(self) -> list[pb.AlarmMember]:
        """Return the stored alarms, plus the automatic ones for a full quota and for diverged replicas."""
        active = set(self._store.alarms)
        if self._quota.is_reached():
            active.add((self._header.member_id, pb.NOSPACE))
        active |= {(self._members.member_id(node), pb.CORRUPT) for node in self._group.describe().divergent_voters}
        return [
            pb.AlarmMember(memberID=member, alarm=pb.AlarmType.Name(alarm_type))
            for member, alarm_type in sorted(active)
        ]

    # --- operator actions --------------------------------------------------------------------

    def defragment(self, call: Call, message: bytes) -> None:
        """Reclaim disk space by taking a snapshot and truncating the WAL. Memory is freed automatically."""
        if decode(pb.DefragmentRequest, call, message) is None:
            return
        is_started = self._cluster.reclaim_wal_space()
        _log.info(
            "defragment: compacted data is freed automatically; %s",
            "taking a snapshot to truncate the WAL" if is_started else "the WAL has no space to reclaim",
        )
        call.reply(b"")  # etcd sends no header in this response.

    def downgrade(self, call: Call, message: bytes) -> None:
        """Reject every downgrade request. A rollback needs none (see docs/operations/upgrade.md)."""
        request = decode(pb.DowngradeRequest, call, message)
        if request is None:
            return
        if request.action == pb.DowngradeRequest.CANCEL:
            call.fail(*EtcdError.NO_DOWNGRADE.value)
        elif re.fullmatch(r"\d+\.\d+(\.\d+)?", request.version) is None:
            call.fail(*EtcdError.WRONG_DOWNGRADE_VERSION.value)
        else:
            call.fail(*EtcdError.INVALID_DOWNGRADE.value)

    async def _move_leader(self, call: AsyncCall, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
        if self._group.leadership.leader != self._group.node_id:
            raise RpcError.from_etcd_error(EtcdError.NOT_LEADER)
        target = next(
            (member for member in self._cluster.members() if self._members.member_id(member.node) == request.targetID),
            None,
        )
        if target is None or not target.is_voter:
            raise RpcError.from_etcd_error(EtcdError.BAD_TRANSFEREE)
        try:
            await self._cluster.transfer_leadership(target.node)
        except ClusterChangeError as error:
            raise RpcError.from_etcd_error(
                EtcdError.NOT_LEADER if error.code is ClusterErrorCode.NOT_LEADER else EtcdError.TIMEOUT
            ) from error
        return pb.MoveLeaderResponse()  # etcd sends no header in this response.

    # --- snapshots and hashes ----------------------------------------------------------------

    @asynccontextmanager
    async def _export(self) -> AsyncIterator[StoreExport]:
        """Provide a consistent export of the store. Raises `RpcError` if there are too many, or it is aborted."""
        if len(self._exports) >= MAX_EXPORTS:
            raise RpcError.from_etcd_error(EtcdError.TOO_MANY_REQUESTS)
        timeout = asyncio.timeout(None)
        self._exports[timeout] = self._store.released_bytes
        try:
            async with timeout:
                yield self._store.export()
        except TimeoutError:
            raise RpcError.from_etcd_error(EtcdError.TIMEOUT) from None
        finally:
            del self._exports[timeout]

    def abort_outdated_exports(self) -> None:
        """Abort each export that keeps more compacted history in memory than the quota allows for the store."""
        for timeout, released_bytes in self._exports.items():
            if self._store.released_bytes - released_bytes > self._quota.limit_bytes and timeout.when() is None:
                _log.warning("aborting an etcd snapshot or hash: more than limits.quota_bytes was compacted during it")
                timeout.reschedule(0)

    async def _snapshot(self, call: AsyncCall, request: pb.SnapshotRequest) -> None:
        """Stream the store as a bbolt file, followed by the SHA-256 with which etcd's tools verify it."""
        async with self._export() as export:
            index = self._group.describe().applied_index
            writer = DatabaseWriter(await self._run_steps(build_buckets(export, index, self._header.term)))
            await self._run_steps(writer.measure())
            await self._send_database(call, writer)

    async def _send_database(self, call: AsyncCall, writer: DatabaseWriter) -> None:
        started_s = asyncio.get_running_loop().time()
        digest, remaining_bytes = sha256(), writer.size_bytes
        for pages in writer.write():
            digest.update(pages)
            for start in range(0, len(pages), SNAPSHOT_CHUNK_BYTES):
                blob = pages[start : start + SNAPSHOT_CHUNK_BYTES]
                remaining_bytes -= len(blob)
                sent_bytes = writer.size_bytes - remaining_bytes
                async with asyncio.timeout_at(started_s + SNAPSHOT_GRACE_S + sent_bytes / MIN_SNAPSHOT_BYTES_PER_S):
                    await call.send(
                        pb.SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=STORAGE_VERSION)
                    )
            await self._scheduler.turn(Priority.BACKGROUND, self)
        await call.send(pb.SnapshotResponse(blob=digest.digest(), version=STORAGE_VERSION))

    async def _hash(self, call: AsyncCall, request: pb.HashRequest) -> pb.HashResponse:
        async with self._export() as export:
            checksum = await self._run_steps(hash_all(export))
        return pb.HashResponse(header=self._header.message(export.revision), hash=checksum)

    async def _hash_kv(self, call: AsyncCall, request: pb.HashKVRequest) -> pb.HashKVResponse:
        async with self._export() as export:
            compacted_revision = export.compacted_revision
            error = revision_error(request.revision, export.revision, compacted_revision)
            if error is not None:
                raise RpcError.from_etcd_error(error)
            revision = request.revision or export.revision
            checksum = await self._run_steps(hash_kv(export, revision))
        header = self._header.message(export.revision)
        return pb.HashKVResponse(
            header=header, hash=checksum, compact_revision=compacted_revision, hash_revision=revision
        )

    def _run_steps[T](self, steps: Steps[T]) -> asyncio.Future[T]:
        return self._scheduler.run(steps, Priority.BACKGROUND, self)

"""Maintenance: how a member is, and what operators do to it.

What reads the whole store does so beside the load: one piece of about a millisecond in each turn of the loop, however
many clients ask at a time.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from typing import Final, TypeVar

from quorate.net.grpc.api import Call, StreamHandler
from quorate.runtime.steps import Steps
from quorate.services.api import Cluster, Group, NotDone, WhyNot
from quorate.services.etcd.backup.bbolt.writer import DatabaseWriter
from quorate.services.etcd.backup.bbolt_export import buckets, hash_all, hash_changes
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.range import revision_error
from quorate.services.etcd.pipeline.async_handlers import Client, Failed, answered_by
from quorate.services.etcd.pipeline.decode import UnaryHandler, decode
from quorate.services.etcd.pipeline.proposer import Proposer
from quorate.services.etcd.rpc.member_info import Members
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.export import Export
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError

ETCD_VERSION: Final = "3.5.33"
"""The etcd release whose behavior and error messages this service follows. Clients enable features based on it.

kubeadm 1.34 rejects versions before 3.5.24. From 3.5.13 on, kube-apiserver serves consistent reads from its cache and
relies on watch progress requests for that (`feature_support_checker.go`).
"""
STORAGE_VERSION: Final = "3.5.0"
"""The schema version of the database file that Snapshot returns."""
BLOB_BYTES: Final = 64 << 10
"""Of a snapshot in one message: many clients take none of more than 4 MiB."""
PATIENCE_S: Final = 60.0
SLOWEST_BYTES_PER_S: Final = 256 << 10
"""A snapshot whose client falls so long behind this pace is given up: it keeps the store from giving memory back."""
MAX_EXPORTS: Final = 32
"""Calls that read the whole store.  Each has a list of all leases."""

_log = logging.getLogger("quorate.etcd")

T = TypeVar("T")


class Maintenance:
    def __init__(
        self,
        store: Store,
        group: Group,
        cluster: Cluster,
        members: Members,
        proposer: Proposer,
        header: HeaderWriter,
        max_request_bytes: int,
    ) -> None:
        self._store = store
        self._group = group
        self._cluster = cluster
        self._members = members
        self._proposer = proposer
        self._header = header
        self._max_request_bytes = max_request_bytes
        self._turn = asyncio.Lock()
        """Held by whoever does a piece."""
        self._exports = 0
        """Under way."""

    def unary(self) -> Mapping[str, UnaryHandler]:
        return {
            "/etcdserverpb.Maintenance/Status": self.status,
            "/etcdserverpb.Maintenance/Alarm": self.alarm,
            "/etcdserverpb.Maintenance/Defragment": self.defragment,
            "/etcdserverpb.Maintenance/Downgrade": self.downgrade,
        }

    def streaming(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        return {
            "/etcdserverpb.Maintenance/Snapshot": answered_by(pb.SnapshotRequest, self._snapshot),
            "/etcdserverpb.Maintenance/Hash": answered_by(pb.HashRequest, self._hash),
            "/etcdserverpb.Maintenance/HashKV": answered_by(pb.HashKVRequest, self._hash_kv),
            "/etcdserverpb.Maintenance/MoveLeader": answered_by(pb.MoveLeaderRequest, self._move_leader),
        }

    # --- how it is ---------------------------------------------------------------------------

    def status(self, call: Call, message: bytes) -> None:
        if decode(pb.StatusRequest, call, message) is None:
            return
        described = self._group.describe()
        leader = self._group.leadership.leader
        size_bytes = self._store.size_bytes
        errors = [EtcdError.NO_LEADER.message] if leader is None else []
        for alarm in self.alarms():
            # As Go prints the message, which leaves out what is 0.
            member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
            errors.append(f"{member}alarm:{pb.AlarmType.Name(alarm.alarm)} ")
        answer = pb.StatusResponse(
            header=self._header.message(self._store.revision),
            version=ETCD_VERSION,
            dbSize=size_bytes,
            dbSizeInUse=size_bytes,
            leader=0 if leader is None else self._members.number(leader),
            raftIndex=described["commit_index"],
            raftAppliedIndex=described["applied_index"],
            raftTerm=self._header.term,
            isLearner=self._group.node_id in described["learners"],
            errors=errors,
            storageVersion=STORAGE_VERSION,
            dbSizeQuota=self._store.quota_bytes,
            downgradeInfo=pb.DowngradeInfo(enabled=False),
        )
        call.reply(answer.SerializeToString())

    # --- alarms ------------------------------------------------------------------------------

    def alarm(self, call: Call, message: bytes) -> None:
        """Those that clients raise stand in the store until they are disarmed; the others go with their reason."""
        request = decode(pb.AlarmRequest, call, message)
        if request is None:
            return
        if request.action != pb.AlarmRequest.GET:
            self._proposer.propose(commands.ALARM + message, call)
            return
        wanted = [alarm for alarm in self.alarms() if request.alarm in (pb.NONE, alarm.alarm)]
        header = self._header.message(self._store.revision)
        call.reply(pb.AlarmResponse(header=header, alarms=wanted).SerializeToString())

    def alarms(self) -> list[pb.AlarmMember]:
        """There now, whoever asks."""
        found = set(self._store.alarms)
        if self._store.has_alarm(self._max_request_bytes):
            found.add((self._header.member_id, pb.NOSPACE))
        found |= {(self._members.number(node), pb.CORRUPT) for node in self._group.describe()["divergent_voters"]}
        return [pb.AlarmMember(memberID=member, alarm=pb.AlarmType.Name(kind)) for member, kind in sorted(found)]

    # --- what operators do -------------------------------------------------------------------

    def defragment(self, call: Call, message: bytes) -> None:
        """Memory is given back by itself; what can be given back on disk is the log, behind a new snapshot."""
        if decode(pb.DefragmentRequest, call, message) is None:
            return
        is_started = self._cluster.free_log()
        _log.info(
            "defragment: what compactions have freed is given back by itself; %s",
            "a snapshot is taken, and the log before it removed" if is_started else "the log has nothing to give back",
        )
        call.reply(b"")  # etcd sends no header with it.

    def downgrade(self, call: Call, message: bytes) -> None:
        """Every release speaks with the one before it (docs/upgrades.md), so nothing has to be prepared."""
        request = decode(pb.DowngradeRequest, call, message)
        if request is None:
            return
        if request.action == pb.DowngradeRequest.CANCEL:
            call.fail(*EtcdError.NO_DOWNGRADE.value)
        elif re.fullmatch(r"\d+\.\d+(\.\d+)?", request.version) is None:
            call.fail(*EtcdError.WRONG_VERSION.value)
        else:
            call.fail(*EtcdError.INVALID_DOWNGRADE.value)

    async def _move_leader(self, client: Client, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
        if self._group.leadership.leader != self._group.node_id:
            raise Failed.of(EtcdError.NOT_LEADER)
        target = next((m for m in self._cluster.members() if self._members.number(m.node) == request.targetID), None)
        if target is None or not target.votes:
            raise Failed.of(EtcdError.BAD_TRANSFEREE)
        try:
            await self._cluster.hand_over(target.node)
        except NotDone as error:
            raise Failed.of(EtcdError.NOT_LEADER if error.why is WhyNot.NOT_LEADER else EtcdError.TIMEOUT) from error
        return pb.MoveLeaderResponse()  # etcd sends no header with it.

    # --- the whole store ---------------------------------------------------------------------

    @contextmanager
    def _export(self) -> Iterator[Export]:
        """Raises Failed where there are too many."""
        if self._exports >= MAX_EXPORTS:
            raise Failed.of(EtcdError.TOO_MANY_REQUESTS)
        self._exports += 1
        try:
            yield self._store.export()
        finally:
            self._exports -= 1

    async def _snapshot(self, client: Client, request: pb.SnapshotRequest) -> None:
        """The file of a database, and last the SHA-256 of all before, by which etcd's tools know that it is whole."""
        with self._export() as export:
            index = self._group.describe()["applied_index"]
            writer = DatabaseWriter(await self._finish(buckets(export, index, self._header.term)))
            await self._finish(writer.measure())
            await self._send(client, writer)

    async def _send(self, client: Client, writer: DatabaseWriter) -> None:
        began_s = asyncio.get_running_loop().time()
        digest, left_bytes, file = sha256(), writer.size_bytes, writer.write()
        while (pages := await self._next(file)) is not None:
            digest.update(pages)
            for start in range(0, len(pages), BLOB_BYTES):
                blob = pages[start : start + BLOB_BYTES]
                left_bytes -= len(blob)
                try:
                    sent_bytes = writer.size_bytes - left_bytes
                    async with asyncio.timeout_at(began_s + PATIENCE_S + sent_bytes / SLOWEST_BYTES_PER_S):
                        await client.send(
                            pb.SnapshotResponse(remaining_bytes=left_bytes, blob=blob, version=STORAGE_VERSION)
                        )
                except TimeoutError:
                    raise Failed.of(EtcdError.TIMEOUT) from None
        await client.send(pb.SnapshotResponse(blob=digest.digest(), version=STORAGE_VERSION))

    async def _hash(self, client: Client, request: pb.HashRequest) -> pb.HashResponse:
        with self._export() as export:
            total = await self._finish(hash_all(export))
        return pb.HashResponse(header=self._header.message(export.revision), hash=total)

    async def _hash_kv(self, client: Client, request: pb.HashKVRequest) -> pb.HashKVResponse:
        with self._export() as export:
            compacted_revision = export.compacted_revision
            error = revision_error(request.revision, export.revision, compacted_revision)
            if error is not None:
                raise Failed.of(error)
            revision = request.revision or export.revision
            total = await self._finish(hash_changes(export, revision))
        header = self._header.message(export.revision)
        return pb.HashKVResponse(header=header, hash=total, compact_revision=compacted_revision, hash_revision=revision)

    async def _finish(self, steps: Steps[T]) -> T:
        while True:
            async with self._turn:
                await asyncio.sleep(0)
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result

    async def _next(self, pages: Iterator[bytes]) -> bytes | None:
        async with self._turn:
            await asyncio.sleep(0)
            return next(pages, None)

"""Workload activities for etcd's snapshot, hash, membership and server-side lock RPCs.

A snapshot is loaded in the same way as for a new cluster, and is checked against the model as a read of all keys at its
revision.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Final

from quorate.checking.etcd.records import ALL_KEYS, Call, LockAcquisition
from quorate.client.etcd.auth import Authenticator
from quorate.common.addresses import split_host_port
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
)
from quorate.services.etcd.backup.bbolt.reader import open_database
from quorate.services.etcd.backup.bbolt_import import load_state
from quorate.services.etcd.store.store import EtcdStore
from quorate.simulation.workloads.etcd.auth import ROOT
from quorate.simulation.workloads.etcd.client import LOCK_PREFIXES, WorkloadClient
from quorate.simulation.workloads.etcd.leases import grant_lease
from quorate.simulation.workloads.etcd.locks import ACQUIRE_TIMEOUT_S, release_lock, run_critical_section
from quorate.simulation.workloads.etcd.values import put_op, range_op

SNAPSHOT_METHOD: Final = "/etcdserverpb.Maintenance/Snapshot"
HASH_KV_METHOD: Final = "/etcdserverpb.Maintenance/HashKV"
LOCK_METHOD: Final = "/v3lockpb.Lock/Lock"
MEMBER_ADD_METHOD: Final = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_LIST_METHOD: Final = "/etcdserverpb.Cluster/MemberList"
CALL_TIMEOUT_S: Final = 3.0
HASH_LOOKBACK_REVISIONS: Final = 8
"""How many revisions before the current one are also hashed."""
DIGEST_BYTES: Final = 32


async def check_snapshot(client: WorkloadClient) -> None:
    """Download a snapshot from a random member and record it as a serializable read.

    It may be stale but must be consistent.
    """
    recorder = client.shared.recorder
    request = RangeRequest(key=ALL_KEYS, range_end=ALL_KEYS, serializable=True)
    call = Call(client.name, request, recorder.now_s())

    async def send(channel: Channel) -> bytes:
        stream = channel.stream(SNAPSHOT_METHOD)
        stream.send_last(b"")
        return b"".join([pb.SnapshotResponse.FromString(message).blob async for message in stream])

    snapshot = await call_random_member(client, send)
    if snapshot is None:
        return
    assert sha256(snapshot[:-DIGEST_BYTES]).digest() == snapshot[-DIGEST_BYTES:], (
        "the snapshot does not match its SHA-256 digest"
    )
    store = EtcdStore()
    try:
        store.install(load_state(open_database(snapshot)))
    except ValueError as error:
        _report_violation(client, f"a downloaded snapshot cannot be restored: {error}", "snapshot restore")
        return
    range_result = store.range(pb.RangeRequest(key=ALL_KEYS, range_end=ALL_KEYS))
    call.response = RangeResponse.FromString(range_result.body)
    call.response.header.CopyFrom(ResponseHeader(revision=store.revision))
    record_read(client, call)
    recorder.coverage["snapshots read"] += 1


def record_read(client: WorkloadClient, call: Call) -> None:
    """Add a read to the history that has just succeeded on a connection of its own."""
    recorder = client.shared.recorder
    call.returned_at = recorder.now_s()
    recorder.connection_count += 1
    call.connection = recorder.connection_count
    recorder.history.calls.append(call)


async def compare_hashes(client: WorkloadClient) -> None:
    """Check that every change alters the hash, and that members with the same compacted revision agree on it."""

    async def send(channel: Channel) -> tuple[int, list[pb.HashKVResponse]]:
        latest = await _fetch_hash(channel, 0)
        last_revision = latest.header.revision
        first_revision = max(last_revision - HASH_LOOKBACK_REVISIONS, latest.compact_revision + 1, 1)
        return first_revision, [
            await _fetch_hash(channel, revision) for revision in range(first_revision, last_revision + 1)
        ]

    response = await call_random_member(client, send)
    if response is None:
        return
    first_revision, hashes = response
    if len(hashes) > 1 and len({item.compact_revision for item in hashes}) == 1:
        client.shared.recorder.coverage["hashes compared"] += 1
        if len({item.hash for item in hashes}) < len(hashes):
            _report_violation(
                client, f"two of the {len(hashes)} revisions starting at {first_revision} have the same hash"
            )
        _compare_with_other_members(client, first_revision, hashes[0])


async def _fetch_hash(channel: Channel, revision: int) -> pb.HashKVResponse:
    request = pb.HashKVRequest(revision=revision).SerializeToString()
    return pb.HashKVResponse.FromString(await channel.unary(HASH_KV_METHOD, request, CALL_TIMEOUT_S))


def _compare_with_other_members(client: WorkloadClient, revision: int, response: pb.HashKVResponse) -> None:
    key = (revision, response.compact_revision)
    if client.shared.hashes.setdefault(key, response.hash) != response.hash:
        _report_violation(
            client, f"two members with the same compacted revision report different hashes for revision {revision}"
        )


def _report_violation(client: WorkloadClient, text: str, check: str = "hashes") -> None:
    recorder = client.shared.recorder
    recorder.report_violation(check, text, client.name)


async def add_duplicate_member(client: WorkloadClient) -> None:
    """Check that adding an existing member fails, as it must when a script retries after a lost response."""

    async def send(channel: Channel) -> pb.Member:
        response = await channel.unary(MEMBER_LIST_METHOD, b"", CALL_TIMEOUT_S)
        member: pb.Member = client.random.choice(pb.MemberListResponse.FromString(response).members)
        request = pb.MemberAddRequest(peerURLs=member.peerURLs, isLearner=True).SerializeToString()
        await channel.unary(MEMBER_ADD_METHOD, request, CALL_TIMEOUT_S)
        return member

    if (member := await call_random_member(client, send)) is not None:
        _report_violation(client, f"the existing member at {member.peerURLs[0]} was added a second time", "members")


async def use_lock_service(client: WorkloadClient) -> None:
    """Acquire a lock through the server's `Lock` RPC instead of the client-side recipe."""
    lock = client.random.choice(LOCK_PREFIXES)
    lease = await grant_lease(client)
    if lease is None:
        return
    claim_key = lock + b"%x" % lease.id
    recorder = client.shared.recorder
    is_absent = Compare(key=claim_key, target=Compare.CREATE, create_revision=0)
    put = put_op(PutRequest(key=claim_key, lease=lease.id))
    # Record the server's writes on behalf of the client as calls with unknown outcomes: it creates the claim, and
    # deletes it if the client disconnects.
    claim_txn = TxnRequest(compare=[is_absent], success=[put], failure=[range_op(claim_key)])
    for request in (claim_txn, DeleteRangeRequest(key=claim_key)):
        recorder.history.calls.append(Call(client.name, request, recorder.now_s()))

    async def send(channel: Channel) -> pb.LockResponse:
        request = pb.LockRequest(name=lock[:-1], lease=lease.id).SerializeToString()
        return pb.LockResponse.FromString(await channel.unary(LOCK_METHOD, request, ACQUIRE_TIMEOUT_S))

    response = await call_random_member(client, send)
    if response is not None:
        acquired_at = recorder.now_s()
        read = await client.etcd.call(RangeRequest(key=claim_key))
        if isinstance(read.response, RangeResponse) and read.response.kvs:
            acquisition = LockAcquisition(
                lock,
                claim_key,
                client.name,
                read.response.kvs[0].create_revision,
                response.header.revision,
                acquired_at,
            )
            recorder.history.acquisitions.append(acquisition)
            recorder.coverage["locks acquired through the Lock RPC"] += 1
            await run_critical_section(client, lease, acquisition)
    await release_lock(client, lease, claim_key)


async def call_random_member[T](client: WorkloadClient, send: Callable[[Channel], Awaitable[T]]) -> T | None:
    """Run `send` on a new connection to a random member. Return `None` on an error or a timeout."""
    channel = Channel(*split_host_port(client.random.choice(client.shared.workload.servers)))
    client.etcd.call_count += 1
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S + ACQUIRE_TIMEOUT_S):
            await channel.connect()
            if client.shared.use_auth:
                await Authenticator(ROOT, ROOT).log_in(channel, channel.metadata, CALL_TIMEOUT_S)
            return await send(channel)
    except GrpcError, TimeoutError:
        client.shared.recorder.coverage["maintenance calls failed"] += 1
        return None
    finally:
        await channel.close()

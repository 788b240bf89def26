"""What operators' tools do beside the load: snapshots, hashes; and locks that are left to the server.

A snapshot is read as a new cluster would read it, and held against the model as a read of everything at its revision.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Final, TypeVar

from quorate.checking.etcd.records import EVERYTHING, Call, Finding, Hold
from quorate.client.etcd.auth import User
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.services.etcd.backup.bbolt.reader import open_database
from quorate.services.etcd.backup.bbolt_import import load
from quorate.services.etcd.store.store import Store
from quorate.simulation.workloads.etcd.auth import ROOT
from quorate.simulation.workloads.etcd.client import LOCKS, Client
from quorate.simulation.workloads.etcd.leases import grant
from quorate.simulation.workloads.etcd.locks import WAIT_S, release, work
from quorate.simulation.workloads.etcd.values import put_of, read_of
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.messages import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    ResponseHeader,
    TxnRequest,
)

SNAPSHOT: Final = "/etcdserverpb.Maintenance/Snapshot"
HASH: Final = "/etcdserverpb.Maintenance/HashKV"
LOCK: Final = "/v3lockpb.Lock/Lock"
MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_LIST: Final = "/etcdserverpb.Cluster/MemberList"
PATIENCE_S: Final = 3.0
HASHED: Final = 8
"""Revisions, and one more."""
DIGEST_BYTES: Final = 32

T = TypeVar("T")


async def back_up(client: Client) -> None:
    """Of whichever member answers: it may be behind, but what it gives was true once."""
    recorder = client.world.recorder
    request = RangeRequest(key=EVERYTHING, range_end=EVERYTHING, serializable=True)
    call = Call(client.name, request, recorder.now_s())

    async def ask(channel: Channel) -> bytes:
        stream = channel.stream(SNAPSHOT)
        stream.send_last(b"")
        return b"".join([pb.SnapshotResponse.FromString(message).blob async for message in stream])

    file = await _ask_a_member(client, ask)
    if file is None:
        return
    assert sha256(file[:-DIGEST_BYTES]).digest() == file[-DIGEST_BYTES:], "a snapshot is not what its digest says"
    store = Store()
    store.install(load(open_database(file)))
    everything = store.range(pb.RangeRequest(key=EVERYTHING, range_end=EVERYTHING))
    call.response = RangeResponse.FromString(everything.body)
    call.response.header = ResponseHeader(revision=store.revision)
    call.returned_at = recorder.now_s()
    recorder.connections += 1
    call.connection = recorder.connections
    recorder.history.calls.append(call)
    recorder.coverage["snapshots read"] += 1


async def compare_hashes(client: Client) -> None:
    """Each change has its mark in the hash, and two members that compacted as much have the same one."""

    async def ask(channel: Channel) -> tuple[int, list[pb.HashKVResponse]]:
        latest = await _hash(channel, 0)
        last = latest.header.revision
        first = max(last - HASHED, latest.compact_revision + 1, 1)
        return first, [await _hash(channel, revision) for revision in range(first, last + 1)]

    answer = await _ask_a_member(client, ask)
    if answer is None:
        return
    first, found = answer
    if len(found) > 1 and len({each.compact_revision for each in found}) == 1:
        client.world.recorder.coverage["hashes compared"] += 1
        if len({each.hash for each in found}) < len(found):
            _blame(client, f"of {len(found)} revisions from {first} on, two have the same hash")
        _compare_with_others(client, first, found[0])


async def _hash(channel: Channel, revision: int) -> pb.HashKVResponse:
    request = pb.HashKVRequest(revision=revision).SerializeToString()
    return pb.HashKVResponse.FromString(await channel.unary(HASH, request, PATIENCE_S))


def _compare_with_others(client: Client, revision: int, found: pb.HashKVResponse) -> None:
    key = (revision, found.compact_revision)
    if client.world.hashes.setdefault(key, found.hash) != found.hash:
        _blame(client, f"two members have different hashes of revision {revision}, compacted alike")


def _blame(client: Client, text: str, check: str = "hashes") -> None:
    recorder = client.world.recorder
    recorder.late.append(Finding(check, text, recorder.now_s(), client.name))


async def add_member_again(client: Client) -> None:
    """As a script does that has not heard that its member was added."""

    async def ask(channel: Channel) -> pb.Member:
        answer = await channel.unary(MEMBER_LIST, b"", PATIENCE_S)
        member: pb.Member = client.random.choice(pb.MemberListResponse.FromString(answer).members)
        request = pb.MemberAddRequest(peerURLs=member.peerURLs, isLearner=True).SerializeToString()
        await channel.unary(MEMBER_ADD, request, PATIENCE_S)
        return member

    if (member := await _ask_a_member(client, ask)) is not None:
        _blame(client, f"the member at {member.peerURLs[0]} was added once more", "members")


async def lock_by_server(client: Client) -> None:
    """As clients do that leave the recipe to the server."""
    lock = client.random.choice(LOCKS)
    lease = await grant(client)
    if lease is None:
        return
    claim = lock + b"%x" % lease.number
    recorder = client.world.recorder
    absent = Compare(key=claim, target=Compare.CREATE, create_revision=0)
    put = put_of(PutRequest(key=claim, lease=lease.number))
    # What the server does for it: to put the claim, and to take it back where the client goes away.
    claiming = TxnRequest(compare=[absent], success=[put], failure=[read_of(claim)])
    for request in (claiming, DeleteRangeRequest(key=claim)):
        recorder.history.calls.append(Call(client.name, request, recorder.now_s()))

    async def ask(channel: Channel) -> pb.LockResponse:
        request = pb.LockRequest(name=lock[:-1], lease=lease.number).SerializeToString()
        return pb.LockResponse.FromString(await channel.unary(LOCK, request, WAIT_S))

    answer = await _ask_a_member(client, ask)
    if answer is not None:
        at = recorder.now_s()
        read = await client.etcd.do(RangeRequest(key=claim))
        if isinstance(read.response, RangeResponse) and read.response.kvs:
            hold = Hold(lock, claim, client.name, read.response.kvs[0].create_revision, answer.header.revision, at)
            recorder.history.holds.append(hold)
            recorder.coverage["locks by the server"] += 1
            await work(client, lease, hold)
    await release(client, lease, claim)


async def _ask_a_member(client: Client, ask: Callable[[Channel], Awaitable[T]]) -> T | None:
    """On a connection of its own; None where there is no answer."""
    host, _, port = client.random.choice(client.world.servers).rpartition(":")
    channel = Channel(host, int(port))
    client.etcd.calls += 1
    try:
        async with asyncio.timeout(PATIENCE_S + WAIT_S):
            await channel.connect()
            if client.world.options.has_users:
                await User(ROOT, ROOT).log_in(channel, channel.metadata, PATIENCE_S)
            return await ask(channel)
    except (GrpcError, TimeoutError):
        client.world.recorder.coverage["operators without an answer"] += 1
        return None
    finally:
        await channel.close()

"""Tests for `EtcdClient` against a real etcd cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient, EtcdClientClosed, NotExecuted, OutcomeUnknown, Watch
from quorate.client.etcd.errors import error_for
from quorate.net.grpc.status import Code, GrpcError, NotSentError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.deadlines import scaled
from tests.support.etcd.servers import Etcd, require_etcd

TIMEOUT_S = scaled(30)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    require_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd"), nodes=3) as cluster:
        yield cluster


async def collect_events(watch: Watch, count: int) -> list[tuple[int, bytes]]:
    """Return the (revision, value) pairs of at least the next `count` events."""
    seen: list[tuple[int, bytes]] = []
    async for response in watch:
        seen += [(event.kv.mod_revision, event.kv.value) for event in response.events]
        if len(seen) >= count:
            return seen
    raise AssertionError(f"the watch ended after {seen}")


async def wait_until_created(watch: Watch) -> None:
    async for response in watch:
        if response.created:
            return


def test_keys_transactions_and_compaction(etcd: Etcd) -> None:
    async def main() -> None:
        async with EtcdClient(etcd.endpoints, Random(1)) as client:
            put = await client.put(pb.PutRequest(key=b"k", value=b"1"))
            second_put = await client.put(pb.PutRequest(key=b"k", value=b"2", prev_kv=True))
            assert second_put.prev_kv.value == b"1"
            result = await client.range(pb.RangeRequest(key=b"k", revision=put.header.revision))
            assert [item.value for item in result.kvs] == [b"1"]
            await client.compact(pb.CompactionRequest(revision=second_put.header.revision))
            with pytest.raises(NotExecuted) as raised:
                await client.range(pb.RangeRequest(key=b"k", revision=put.header.revision))
            assert raised.value.error is EtcdError.COMPACTED
            compare = pb.Compare(key=b"k", target=pb.Compare.VALUE, value=b"2")
            delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
            txn_response = await client.txn(pb.TxnRequest(compare=[compare], success=[delete]))
            assert (txn_response.succeeded, txn_response.responses[0].response_delete_range.deleted) == (True, 1)
            assert (await client.delete_range(pb.DeleteRangeRequest(key=b"k"))).deleted == 0

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_watch_resumes_on_next_member_without_gaps(etcd: Etcd) -> None:
    async def main() -> None:
        async with EtcdClient(etcd.endpoints, Random(2)) as client:
            watch = client.watch(pb.WatchCreateRequest(key=b"w"))
            await wait_until_created(watch)
            members = set()
            for value in (b"1", b"2", b"3"):
                put = await client.put(pb.PutRequest(key=b"w", value=value))
                assert await collect_events(watch, 1) == [(put.header.revision, value)]
                members.add(client.member)
                client.suspend()
                async with EtcdClient(etcd.endpoints, Random(3)) as other:
                    missed_put = await other.put(pb.PutRequest(key=b"w", value=value + b"!"))
                client.resume()
                assert await collect_events(watch, 1) == [(missed_put.header.revision, value + b"!")]
            assert len(members) == 3
            watch.cancel()
            assert [response.canceled async for response in watch] == [True]

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_progress_and_several_watches_on_one_stream(etcd: Etcd) -> None:
    async def main() -> None:
        async with EtcdClient(etcd.endpoints, Random(4)) as client:
            watches = [client.watch(pb.WatchCreateRequest(key=key)) for key in (b"a", b"b")]
            for watch in watches:
                await wait_until_created(watch)
            put = await client.put(pb.PutRequest(key=b"other", value=b""))
            while min(watch.next_revision for watch in watches) <= put.header.revision:
                client.request_progress()
                for watch in watches:
                    assert not (await anext(watch)).events
            await client.put(pb.PutRequest(key=b"b", value=b"1"))
            assert len(await collect_events(watches[1], 1)) == 1

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_watch_from_compacted_revision_is_cancelled(etcd: Etcd) -> None:
    async def main() -> None:
        async with EtcdClient(etcd.endpoints, Random(5)) as client:
            first = await client.put(pb.PutRequest(key=b"c", value=b"1"))
            last = await client.put(pb.PutRequest(key=b"c", value=b"2"))
            await client.compact(pb.CompactionRequest(revision=last.header.revision))
            watch = client.watch(pb.WatchCreateRequest(key=b"c", start_revision=first.header.revision))
            *_, end = [response async for response in watch]
            assert (end.canceled, end.compact_revision) == (True, last.header.revision)
            assert watch.is_closed

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_leases(etcd: Etcd) -> None:
    async def main() -> None:
        async with EtcdClient(etcd.endpoints, Random(6)) as client:
            lease = (await client.lease_grant(pb.LeaseGrantRequest(TTL=60))).ID
            await client.put(pb.PutRequest(key=b"l", value=b"1", lease=lease))
            responses = await asyncio.gather(*(client.keep_alive(lease) for _ in range(3)))
            assert [response.TTL for response in responses] == [60, 60, 60]
            time_to_live = await client.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=lease, keys=True))
            assert (time_to_live.grantedTTL, list(time_to_live.keys)) == (60, [b"l"])
            listed = await client.lease_leases(pb.LeaseLeasesRequest())
            assert lease in [status.ID for status in listed.leases]
            client.drop_connection()
            await client.lease_revoke(pb.LeaseRevokeRequest(ID=lease))
            assert (await client.keep_alive(lease)).TTL == 0
            with pytest.raises(NotExecuted) as raised:
                await client.put(pb.PutRequest(key=b"l", value=b"1", lease=lease))
            assert raised.value.error is EtcdError.LEASE_NOT_FOUND

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_unsent_call_is_not_executed_and_interrupted_call_is_unknown(etcd: Etcd) -> None:
    async def main() -> None:
        client = EtcdClient(etcd.endpoints, Random(7), timeout_s=0.2)
        client.suspend()
        client.start()
        with pytest.raises(NotExecuted):
            await client.put(pb.PutRequest(key=b"k", value=b"1"))
        client._timeout_s = TIMEOUT_S  # Only the first call is meant to time out.
        client.resume()
        await client.range(pb.RangeRequest(key=b"k"))
        while True:
            put = asyncio.ensure_future(client.put(pb.PutRequest(key=b"k", value=b"1")))
            await asyncio.sleep(0)
            client.drop_connection()
            try:
                await put  # on a busy machine the response may arrive before the connection is dropped
            except OutcomeUnknown:
                break
            await client.range(pb.RangeRequest(key=b"k"))
        watch = client.watch(pb.WatchCreateRequest(key=b"k"))
        await client.close()
        assert [response async for response in watch] == []
        with pytest.raises(EtcdClientClosed):
            await client.range(pb.RangeRequest(key=b"k"))
        with pytest.raises(EtcdClientClosed):
            client.watch(pb.WatchCreateRequest(key=b"k"))

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.parametrize(
    ("error", "is_not_executed"),
    [
        (GrpcError(*EtcdError.NO_LEADER.value), True),
        (GrpcError(*EtcdError.LEASE_NOT_FOUND.value), True),
        (GrpcError(*EtcdError.TIMEOUT_LEADER_FAILED.value), False),
        (GrpcError(*EtcdError.STOPPED.value), False),
        (GrpcError(*EtcdError.RESPONSE_TOO_LARGE.value), False),
        (GrpcError(Code.UNAVAILABLE, "the connection was lost"), False),
        (GrpcError(Code.UNKNOWN, "etcdserver: no leader"), False),
        (NotSentError(Code.UNAVAILABLE, "no connection"), True),
    ],
)
def test_only_definite_failures_map_to_not_executed(error: GrpcError, is_not_executed: bool) -> None:
    assert isinstance(error_for(error, "put"), NotExecuted) is is_not_executed


@pytest.mark.integration
def test_permission_denied_with_unknown_message_is_not_transient() -> None:
    error = error_for(GrpcError(Code.PERMISSION_DENIED, "denied by the proxy"), "range")
    assert isinstance(error, NotExecuted) and not error.is_transient

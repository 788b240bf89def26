"""Tests of the client where etcd differs from Quorate: learners, the quota, and compacted watches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import aclosing
from pathlib import Path
from random import Random
from typing import Any

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.server_traits import ServerTraits
from quorate.client.shared.prefix_cache import watch_prefix
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.etcd.servers import Etcd, require_etcd
from tests.support.fixtures.client_servers import etcd_35

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def voter_and_learner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    require_etcd("etcdctl")
    with Etcd(tmp_path_factory.mktemp("learner"), program=str(etcd_35())) as etcd:
        yield [etcd.endpoints[0], etcd.add_learner()]


@pytest.mark.integration
@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.FAILED_PRECONDITION])
def test_client_leaves_a_learner(voter_and_learner: list[str], monkeypatch: pytest.MonkeyPatch, code: Code) -> None:
    """Newer versions of etcd send the second code."""
    unary = Channel.unary

    async def change_code(*arguments: Any) -> bytes:
        try:
            return await unary(*arguments)
        except GrpcError as error:
            raise GrpcError(code, error.message) if "learner" in error.message else error from None

    async def use(addresses: list[str]) -> None:
        async with quorate.AsyncClient(",".join(addresses), random=Random(0)) as client:
            await client.put("key", 1)
        client = quorate.AsyncClient(",".join(addresses), random=Random(0))
        async with client, client.watch("key") as changes, client.lock("name"):
            assert await client.put("key", 2) == (await anext(changes)).revision

    async def main() -> None:
        await use(voter_and_learner)
        await use(voter_and_learner[::-1])
        async with EtcdClient(voter_and_learner[1:], Random(), timeout_s=1) as client:
            with pytest.raises(quorate.Unavailable, match=r"\(a learner\)"):
                await client.put(pb.PutRequest(key=b"key"))
            assert (await client.range(pb.RangeRequest(key=b"key", serializable=True))).count == 1

    monkeypatch.setattr(Channel, "unary", change_code)
    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.integration
def test_write_that_fills_the_quota_of_etcd_is_not_reported_as_refused(tmp_path: Path) -> None:
    with (
        Etcd(tmp_path, program=str(etcd_35()), options=["--quota-backend-bytes", str(1 << 20)]) as etcd,
        quorate.Client(etcd.endpoints[0]) as client,
    ):
        counter = client.counter("name")
        counter.add()
        with pytest.raises(quorate.OutcomeUnknown, match="database space exceeded"):
            for number in range(10_000):
                client.put(f"key/{number}", b"x" * 50_000)
        added = 1
        with pytest.raises(quorate.Refused, match="database space exceeded"):
            while True:
                added = counter.add()
        assert client.get("quorate/counters/name").json() == added  # type: ignore[union-attr]


@pytest.mark.parametrize("is_applied", [False, True])
def test_recipe_finds_out_whether_a_full_etcd_has_applied_its_write(
    start: Callable[[str], str], monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    """Only a race makes etcd apply such a write, so the error is injected."""
    unary, name = Channel.unary, f"full-{is_applied}"

    async def report_no_space(channel: Channel, path: str, message: bytes, *arguments: Any) -> bytes:
        is_affected = path.endswith("/Txn") and name.encode() in message
        response = await unary(channel, path, message, *arguments) if is_applied or not is_affected else b""
        if is_affected:
            raise GrpcError(*EtcdError.NO_SPACE.value)
        return response

    monkeypatch.setattr(Channel, "unary", report_no_space)
    with quorate.Client(start("etcd-3.5")) as client:
        if is_applied:
            assert client.counter(name).add(5) == 5
        else:
            with pytest.raises(quorate.Refused):
                client.counter(name).add(5)
        assert [entry.json() for entry in client.scan(f"quorate/counters/{name}")] == [5] * is_applied


def test_watch_of_an_unchanged_key_survives_a_compaction_while_disconnected(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as writer:
            await writer.put("unchanged", 0)
            async with client.watch("unchanged") as changes:
                for value in 1, 2:
                    client._context.etcd.suspend()
                    revision = max([await writer.put("changing", number) for number in range(3)])
                    await writer._context.etcd.compact(pb.CompactionRequest(revision=revision))
                    client._context.etcd.resume()
                    change, ended = asyncio.ensure_future(anext(changes)), changes._watch
                    while changes._watch is ended and not change.done():  # noqa: ASYNC110 (there is no event)
                        await asyncio.sleep(0.01)
                    assert await writer.put("unchanged", value) == (await change).revision

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_recipes_notice_a_deletion_at_the_compacted_revision(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client:
            revision, etcd = await client.put("deleted", ""), client._context.etcd
            async with aclosing(watch_prefix(etcd, b"deleted")) as states:
                assert await anext(states)
                await client.delete("deleted")
                await etcd.compact(pb.CompactionRequest(revision=revision + 1, physical=True))
                await wait_for_deletions(etcd, b"deleted", b"", revision)
                assert not await anext(states)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_watch_that_restarts_early_repeats_no_change(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client:
            await client.put("early/a", "")
            await client.delete("early/a")
            deleted_at = await client.put("early/b", "") - 1
            await client.delete("early/b")
            assert await wait_for_deletions(
                client._context.etcd, b"early/", b"early0", deleted_at, lambda keys: keys == {b"early/b"}
            )

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_slow_watch_gets_every_change(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.client.etcd.watch.MAX_BUFFERED_BYTES", 5_000)
    with quorate.Client(address) as client, client.watch("slow") as changes:
        for _ in range(2):
            revisions = [client.put("slow", b"x" * 1000) for _ in range(15)]
            assert [next(changes).revision for _ in revisions] == revisions


def test_client_recognizes_the_server(address: str, request: pytest.FixtureRequest) -> None:
    async def main() -> ServerTraits:
        async with EtcdClient([address], Random()) as client:
            await client.range(pb.RangeRequest(key=b"any"))
            return await client.server_traits()

    traits, name = asyncio.run(main()), request.node.callspec.id
    assert name == ("quorate" if traits.is_quorate else "etcd-{}.{}".format(*traits.version))


@pytest.mark.parametrize(
    ("version", "is_reliable"),
    [((), False), ((3, 4, 30), False), ((3, 4, 31), True), ((3, 5, 12), False), ((3, 5, 13), True), ((3, 6, 0), True)],
)
def test_requested_progress_is_trusted_only_from_fixed_versions(version: tuple[int, ...], is_reliable: bool) -> None:
    assert ServerTraits(version=version).has_reliable_progress is is_reliable

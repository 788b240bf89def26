"""Tests that a holder is notified when its key or lease disappears, even after a compaction or a restore."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotExecuted
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, LeaseRevokeRequest
from tests.support.cli.runner import cli_argv
from tests.support.client.recipe_helpers import TIMEOUT_S, revoke_session

TTL_S = 600
"""Long enough that no keep-alive can report the loss during a test."""
RECIPES: dict[str, Callable[[quorate.AsyncClient, str], Any]] = {
    "locks": lambda client, name: client.lock(name, ttl=TTL_S),
    "elections": lambda client, name: client.election(name, ttl=TTL_S),
    "rwlocks": lambda client, name: client.rwlock(name, ttl=TTL_S).read(),
    "semaphores": lambda client, name: client.semaphore(name, limit=2, ttl=TTL_S),
    "double-barriers": lambda client, name: client.double_barrier(name, count=1, ttl=TTL_S),
    "queues": lambda client, name: client.queue(name, ttl=TTL_S).get(),
}


@asynccontextmanager
async def two_clients(address: str) -> AsyncIterator[tuple[quorate.AsyncClient, quorate.AsyncClient]]:
    async with (
        asyncio.timeout(TIMEOUT_S),
        quorate.AsyncClient(address) as first,
        quorate.AsyncClient(address) as second,
    ):
        yield first, second


async def compact(address: str, request: CompactionRequest) -> None:
    async with EtcdClient([address], Random()) as etcd:
        await etcd.compact(request)


async def compact_everything(client: quorate.AsyncClient) -> None:
    await client.put("filler", 1)
    revision = await client.put("filler", 2)
    await compact(client.server, CompactionRequest(revision=revision))


def test_every_holder_is_notified_when_its_key_is_deleted(address: str) -> None:
    async def main() -> None:
        async with two_clients(address) as (client, operator):
            await client.queue("deleted").put("job")
            for kind, make in RECIPES.items():
                with pytest.raises(quorate.LockLost):
                    async with make(client, "deleted") as holder:
                        await operator.delete_prefix(f"quorate/{kind}/deleted/")
                        await asyncio.Event().wait()
                assert not holder.held

    asyncio.run(main())


@pytest.mark.parametrize("removed", ["key", "lease"])
def test_a_loss_is_noticed_after_compaction(address: str, removed: str) -> None:
    async def main() -> None:
        async with two_clients(address) as (client, operator), client.lease(TTL_S) as lease:
            lock, lost = client.lock("compacted", ttl=TTL_S), asyncio.Event()
            await lock.acquire()
            (lock if removed == "key" else lease).on_lost(lost.set)
            client._context.etcd.suspend()
            await compact_everything(operator)
            client._context.etcd.resume()
            for _ in range(5):
                await client.get("let the watches resume")
            assert lock.held and lease.alive
            if removed == "key":
                await operator.delete(lock._lock_key())
            else:
                await revoke_session(address, lease.id)
            await lost.wait()

    asyncio.run(main())


def test_a_deletion_at_the_compacted_revision_is_noticed(address: str) -> None:
    async def main() -> None:
        async with two_clients(address) as (client, operator):
            lock, lost = client.lock("tombstone", ttl=TTL_S), asyncio.Event()
            lock.on_lost(lost.set)
            await lock.acquire()
            client._context.etcd.suspend()
            async with operator.transaction() as deletion:
                deletion.delete(lock._lock_key())
            await compact(address, CompactionRequest(revision=deletion.revision, physical=True))
            client._context.etcd.resume()
            await lost.wait()

    asyncio.run(main())


def test_force_release_removes_only_the_named_holder(address: str) -> None:
    async def main() -> None:
        async with two_clients(address) as (client, operator), client.lock("unrelated") as unrelated:
            first, second, operator_lock = client.lock("forced"), client.lock("forced"), operator.lock("forced")
            token = await first.acquire()
            waiter = asyncio.ensure_future(second.acquire())
            while not await operator_lock.waiters():
                pass
            assert not await operator_lock.force_release((await operator_lock.waiters())[0].token)
            assert await operator_lock.force_release(token)
            assert await waiter > token
            with pytest.raises(quorate.LockLost):
                await first.release()
            assert not await operator_lock.force_release(token)
            assert second.held and unrelated.held

    asyncio.run(main())


def test_force_release_of_a_holder_whose_lease_ends_meanwhile_returns_false(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address) as client, client.lease(ttl=60) as lease:
            etcd, lock = client._context.etcd, client.lock("foreign")
            token = await client.put(f"quorate/locks/foreign/{lease.id:x}", "as etcdctl lock does", lease=lease)
            revoke = etcd.lease_revoke
            denial = NotExecuted("denied", EtcdError.PERMISSION_DENIED)
            with patch.object(etcd, "lease_revoke", side_effect=denial), pytest.raises(quorate.Refused, match="denied"):
                await lock.force_release(token)

            async def revoke_too_late(request: LeaseRevokeRequest) -> object:
                await revoke(request)
                return await revoke(request)

            with patch.object(etcd, "lease_revoke", revoke_too_late):
                assert not await lock.force_release(token)

    asyncio.run(main())


class RestorableServer:
    """A server whose data directory can be restored from a backup, which makes its revision go backwards."""

    def __init__(self, directory: Path) -> None:
        self._data, self._backup = directory / "data", directory / "backup"
        self.server = quorate.Server(self._data)

    def back_up(self) -> None:
        self.server.stop()
        shutil.copytree(self._data, self._backup)
        self.server.start()

    def restore(self) -> None:
        self.server.stop()
        shutil.rmtree(self._data)
        shutil.copytree(self._backup, self._data)
        self._prepare()
        self.server.start()

    def _prepare(self) -> None:
        """Change the restored data before the server starts."""


class RevisionBumpingServer(RestorableServer):
    """A restorable server that also runs `quorate recover`.

    Like `snapshot restore`, that command bumps the revision and marks it as compacted.
    """

    def _prepare(self) -> None:
        subprocess.run(cli_argv("recover", "--data", str(self._data), "--yes"), check=True)


@pytest.mark.integration
@pytest.mark.parametrize("server_class", [RestorableServer, RevisionBumpingServer])
def test_clients_resynchronize_after_a_restore(tmp_path: Path, server_class: type[RestorableServer]) -> None:
    cluster = server_class(tmp_path)

    async def main() -> None:
        async with two_clients(cluster.server.address) as (client, other):
            # Three sessions: one keeps its lock, one releases it after the backup, one acquires after the backup.
            kept, released, undone = (client.lock(f"lock {number}", ttl=TTL_S + number) for number in range(3))
            async with undone:
                await kept.acquire()
                await released.acquire()
            config = await client.config("shop")
            await config.update(color="old")
            await asyncio.to_thread(cluster.back_up)
            await client.get("reconnect")
            await released.release()
            await undone.acquire()
            lost, changed = asyncio.Event(), asyncio.Event()
            undone.on_lost(lost.set)
            async with client.watch("key") as watch:
                for number in range(20):
                    await client.put("key", number)
                    await anext(watch)
                await config.update(color="new")
                config.on_change(lambda settings: changed.set())
                await asyncio.to_thread(cluster.restore)
                with pytest.raises(quorate.Compacted):
                    await anext(watch)
            await lost.wait()
            await changed.wait()
            assert config["color"] == "old"
            await other.lock("lock 1").acquire()
            assert kept.held and await kept.holders()

    with cluster.server:
        asyncio.run(main())


@pytest.mark.integration
def test_config_notices_a_restore_whose_revision_has_caught_up(tmp_path: Path) -> None:
    """etcd keeps its cluster ID in a restore, so neither the ID nor the revision reveals this restore."""
    cluster = RestorableServer(tmp_path)

    async def main() -> None:
        async with two_clients(cluster.server.address) as (client, other):
            await other.put("quorate/config/shop/color", '"old"')
            await asyncio.to_thread(cluster.back_up)
            await client.get("reconnect")
            config = await client.config("shop")
            await config.update(color="new")
            changed = asyncio.Event()
            config.on_change(lambda settings: changed.set())
            client._context.etcd.suspend()
            await asyncio.to_thread(cluster.restore)
            await other.get("reconnect")
            for number in range(10):
                await other.put("filler", number)
            client._context.etcd.resume()
            await changed.wait()
            assert config["color"] == "old"

    with cluster.server:
        asyncio.run(main())

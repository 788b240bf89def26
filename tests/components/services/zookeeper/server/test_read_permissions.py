"""Tests that ACLs restrict reads and watch events."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from quorate.common.runtime.steps import TURN_WORK, Steps, run_to_completion
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    OPEN_ACL_UNSAFE,
    AclEntry,
    AuthPacket,
    Create,
    Delete,
    MultiItem,
    Op,
    PathAndMode,
    PathAndWatch,
    SetACL,
    SetData,
    SetWatches,
    pack_multi,
    read_acl,
)
from quorate.services.zookeeper.server.child_lists import NAME_BATCH_SIZE
from quorate.services.zookeeper.server.handlers import LOCAL_HANDLERS, ReplyParts, encode_event
from tests.support.console import show_and_delete
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

CREDENTIALS = b"ann:secret"
PRIVATE = (AclEntry(31, b"digest", b"ann:" + base64.b64encode(hashlib.sha1(CREDENTIALS).digest())),)
CREATED, DELETED, CHANGED, CHILDREN = 1, 2, 3, 4


async def open_owner(cluster: FakeEnsemble) -> RawClient:
    raw = await RawClient.open(cluster.endpoints[0])
    assert await raw.call(-4, Op.AUTH, AuthPacket(b"digest", CREDENTIALS).encode()) == (0, b"")
    return raw


@asynccontextmanager
async def clients() -> AsyncIterator[tuple[FakeEnsemble, RawClient, RawClient]]:
    """Provide a cluster, a client that matches `PRIVATE`, and one that does not."""
    async with FakeEnsemble() as cluster:
        yield cluster, await open_owner(cluster), await RawClient.open(cluster.endpoints[0])


async def write(raw: RawClient, *items: MultiItem) -> None:
    op, record = (items[0].op, items[0].encode()) if len(items) == 1 else (Op.MULTI, pack_multi(items))
    code, body = await raw.call(1, op, record)
    assert code == 0 and not body.startswith(b"\xff\xff\xff\xff")


async def pending_events(raw: RawClient) -> list[tuple[int, bytes]]:
    raw.send(9, Op.WHO_AM_I)
    events = []
    while isinstance(event := await raw.event_or_code(), tuple):
        events.append(event)
    return events


@pytest.mark.parametrize("op", [Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2])
def test_denied_read_returns_nothing_and_sets_no_watch(op: Op) -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, stranger):
            children = [Create(b"/a/%d" % number, b"") for number in range(NAME_BATCH_SIZE + 1)]
            await write(owner, Create(b"/a", b"data", PRIVATE), *children)
            # This read also fills the cache of child lists.
            assert (await owner.call(1, op, PathAndWatch(b"/a", False).encode()))[0] == 0
            assert await stranger.call(1, op, PathAndWatch(b"/a", True).encode()) == (ErrorCode.NO_AUTH, b"")
            assert cluster.nodes[1].frontend.watches.count() == 0
            assert (await stranger.call(1, op, PathAndWatch(b"/a/0", False).encode()))[0] == 0

    on_simulated_loop(scenario)


def test_multi_read_checks_each_operation() -> None:
    async def scenario() -> None:
        async with clients() as (_, owner, stranger):
            await write(owner, Create(b"/a", b"private", PRIVATE), Create(b"/b", b"public"))
            reads = [(Op.GET_DATA, b"/a"), (Op.GET_CHILDREN, b"/a"), (Op.GET_DATA, b"/b")]
            parts = [MULTI_HEADER.pack(op, False, -1) + PathAndWatch(path, False).encode() for op, path in reads]
            _, body = await stranger.call(1, Op.MULTI_READ, b"".join([*parts, MULTI_END]))
            denied = MULTI_HEADER.pack(Op.ERROR, False, -102) + (-102).to_bytes(4, "big", signed=True)
            assert body.startswith(2 * denied) and b"public" in body and b"private" not in body
            assert b"private" in (await owner.call(1, Op.MULTI_READ, b"".join([*parts, MULTI_END])))[1]

    on_simulated_loop(scenario)


@pytest.mark.parametrize(("permissions", "shown"), [(14, None), (1, b"ann:x"), (16, PRIVATE[0].identity)])
def test_get_acl_needs_read_or_admin_and_shows_hashes_only_with_admin(permissions: int, shown: bytes | None) -> None:
    async def scenario() -> None:
        async with clients() as (_, owner, stranger):
            await write(owner, Create(b"/a", b"", (*PRIVATE, AclEntry(permissions, b"world", b"anyone"))))
            code, body = await stranger.call(1, Op.GET_ACL, pack_buffer(b"/a"))
            if shown is None:
                assert (code, body) == (ErrorCode.NO_AUTH, b"")
            else:
                assert [entry.identity for entry in read_acl(JuteReader(body))] == [shown, b"anyone"]

    on_simulated_loop(scenario)


def test_pipelined_reads_of_long_acls_are_all_answered() -> None:
    async def scenario() -> None:
        async with clients() as (_, owner, stranger):
            acl = tuple(AclEntry(31, b"ip", b"10.0.0.%d" % number) for number in range(100))
            await write(owner, Create(b"/a", b"", acl))
            stranger.cork()
            for xid in range(50):
                stranger.send_get(xid, b"/a")
            stranger.uncork()
            assert [(await stranger.reply())[::2] for _ in range(50)] == [(xid, -102) for xid in range(50)]

    on_simulated_loop(scenario)


def test_events_follow_the_acl_at_the_time_of_the_change() -> None:
    async def scenario() -> None:
        async with clients() as (_, owner, stranger):
            await stranger.call(1, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
            # These writes are applied in one batch, before any of their events is delivered.
            owner.cork()
            owner.send(1, Op.CREATE, Create(b"/a", b"", PRIVATE).encode())
            owner.send_set(2, b"/a", b"hidden")
            owner.send(3, Op.SET_ACL, SetACL(b"/a", OPEN_ACL_UNSAFE).encode())
            owner.send_set(4, b"/a", b"visible")
            owner.send(5, Op.SET_ACL, SetACL(b"/a", PRIVATE).encode())
            owner.send(6, Op.DELETE, Delete(b"/a").encode())
            owner.uncork()
            assert [(await owner.reply())[2] for _ in range(6)] == [0] * 6
            assert await pending_events(stranger) == [(CHANGED, b"/a")]
            await write(owner, Create(b"/a", b""), Delete(b"/a"), Create(b"/a", b"", PRIVATE), SetData(b"/a", b""))
            assert await pending_events(stranger) == [(CREATED, b"/a"), (DELETED, b"/a")]

    on_simulated_loop(scenario)


@pytest.mark.parametrize("count", [8, 600])
@pytest.mark.parametrize("ends_session", [False, True])
def test_bulk_events_reach_only_watchers_that_may_read(count: int, ends_session: bool) -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, stranger):
            friend = await open_owner(cluster)
            await write(owner, Create(b"/p", b"", PRIVATE))
            for watcher in (friend, stranger):
                await watcher.call(1, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
                await watcher.call(1, Op.ADD_WATCH, PathAndMode(b"/p", 0).encode())
            paths = [b"/p/%03d" % number for number in range(count)]
            public = paths[count // 2 :]
            await write(
                owner, *(Create(path, b"", OPEN_ACL_UNSAFE if path in public else PRIVATE, 1) for path in paths)
            )
            if ends_session:
                await owner.call(1, Op.CLOSE_SESSION)
            else:
                await write(owner, *map(Delete, paths))
            assert await pending_events(stranger) == [(kind, path) for kind in (CREATED, DELETED) for path in public]
            assert len(await pending_events(friend)) == 4 * count

    on_simulated_loop(scenario)


def test_withheld_event_uses_up_a_one_time_watch() -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, stranger):
            await stranger.call(1, Op.EXISTS, PathAndWatch(b"/a", True).encode())
            await stranger.call(1, Op.GET_CHILDREN, PathAndWatch(b"/", True).encode())
            await write(owner, Create(b"/a", b"", PRIVATE))
            assert await pending_events(stranger) == [(CHILDREN, b"/")]
            assert cluster.nodes[1].frontend.watches.count() == 0

    on_simulated_loop(scenario)


def test_restored_watches_replay_only_readable_changes() -> None:
    async def scenario() -> None:
        async with clients() as (_, owner, stranger):
            await write(owner, Create(b"/a", b"", PRIVATE), Create(b"/b", b""))
            request = SetWatches(0, [b"/a", b"/b", b"/gone"], [b"/a"], [b"/a"]).encode(Op.SET_WATCHES)
            stranger.send(-8, Op.SET_WATCHES, request)
            assert [await stranger.event_or_code() for _ in range(3)] == [(CHANGED, b"/b"), (DELETED, b"/gone"), 0]
            owner.send(-8, Op.SET_WATCHES, request)
            assert len(await pending_events(owner)) == 5

    on_simulated_loop(scenario)


def start_set_watches(cluster: FakeEnsemble, raw: RawClient, request: SetWatches) -> Steps[ReplyParts]:
    """Return the steps of a setWatches request, so that a test can write between them."""
    (connection,) = [other for other in cluster.nodes[1].frontend.connections if other.session == raw.session]
    steps = LOCAL_HANDLERS[Op.SET_WATCHES](connection, -8, JuteReader(request.encode(Op.SET_WATCHES)))
    assert steps is not None and not isinstance(steps, bytes)
    return steps


def test_restored_watch_replays_a_change_to_a_znode_that_became_readable_between_steps() -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, stranger):
            await write(owner, Create(b"/a", b"", PRIVATE))
            steps = start_set_watches(cluster, stranger, SetWatches(0, [b"/a"], [], [b"/a"]))
            next(steps)
            await owner.call(1, Op.SET_ACL, SetACL(b"/a", OPEN_ACL_UNSAFE).encode())
            await write(owner, Create(b"/a/b", b""))
            assert run_to_completion(steps) == (encode_event(CHILDREN, b"/a"),)

    on_simulated_loop(scenario)


def test_restoring_watches_is_charged_for_long_acls() -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, stranger):
            await write(owner, Create(b"/a", b"", (AclEntry(31, b"digest", b"x" * 100_000 + b":x"),)))
            assert sum(start_set_watches(cluster, stranger, SetWatches(0, [b"/a"], [], []))) >= TURN_WORK

    on_simulated_loop(scenario)


def test_console_reads_and_deletes_as_superuser() -> None:
    async def scenario() -> None:
        async with clients() as (cluster, owner, _):
            await write(owner, Create(b"/l", b"", PRIVATE), Create(b"/l/lock-", b"public", flags=3))
            await write(owner, Create(b"/l/lock-", b"private", PRIVATE, 3))
            browser = cluster.nodes[1].frontend.data_browser()
            (queue,) = await browser.wait_queues()
            assert [claim.owner for claim in queue.claims] == ["public", "private"]
            assert await show_and_delete(browser, b"/l/lock-0000000001") is None

    on_simulated_loop(scenario)

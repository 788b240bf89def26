"""Tries every kind of request on a tree in which one znode withholds one permission.

ACLs are not inherited, so exactly the requests that need that permission on that znode must fail.
"""

from __future__ import annotations

from itertools import product

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    OPEN_ACL_UNSAFE,
    AclEntry,
    Check,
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
)
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient
from tests.support.zookeeper.store_helpers import Writer

READ, WRITE, CREATE, DELETE, ADMIN = PERMISSIONS = (1, 2, 4, 8, 16)
PATHS = [b"/a", b"/a/b", b"/a/c", b"/a/c/d", b"/ab"]
DENIED = MULTI_HEADER.pack(Op.ERROR, False, ErrorCode.NO_AUTH)

pytestmark = pytest.mark.parametrize("restricted", PATHS)


def acl_without(permission: int) -> tuple[AclEntry, ...]:
    return AclEntry(31 - permission, b"world", b"anyone"), AclEntry(31, b"digest", b"other:hash")


def writes_that_need(permission: int, path: bytes) -> list[MultiItem]:
    """Return enough similar operations for the bulk path of a multi."""
    if permission == CREATE:
        return [Create(b"%s/new%d" % (path, number), b"") for number in range(5)]
    if permission == DELETE:
        return [Delete(b"%s/old%d" % (path, number)) for number in range(5)]
    return [SetData(path, b"new") if permission == WRITE else Check(path, -1)] * 2


def test_write_needs_its_permission_on_each_znode_and_a_denied_multi_has_no_effect(restricted: bytes) -> None:
    for withheld in PERMISSIONS:
        writer = Writer()
        paths = [*PATHS, *(b"%s/old%d" % pair for pair in product(PATHS, range(5)))]
        writer.write(Op.MULTI, pack_multi(tuple(Create(path, b"") for path in paths)))
        writer.execute(SetACL(restricted, acl_without(withheld)))
        writes = [(needed, path) for needed in (WRITE, CREATE, DELETE, READ) for path in PATHS]
        if withheld != ADMIN:
            before = [*map(writer.stat, paths)], writer.store.tree.node_count
            multi = pack_multi(tuple(item for write in writes for item in writes_that_need(*write)))
            _, _, body, events = writer.write(Op.MULTI, multi)
            assert DENIED in body and not events, withheld
            assert all(writer.store.tree.get(path) is not None for path in paths)
            assert ([*map(writer.stat, paths)], writer.store.tree.node_count) == before, withheld
        for needed, path in writes:
            first, *others = writes_that_need(needed, path)
            is_denied = (needed, path) == (withheld, restricted)
            assert (DENIED in writer.write(Op.MULTI, pack_multi(tuple(others)))[2]) == is_denied, (withheld, first)
            if needed != READ:
                assert writer.execute(first)[0] == (ErrorCode.NO_AUTH if is_denied else 0), (withheld, first)
        denied = [path for path in PATHS if writer.execute(SetACL(path, OPEN_ACL_UNSAFE))[0]]
        assert denied == ([restricted] if withheld == ADMIN else [])


def test_reads_and_watches_omit_only_the_unreadable_znode(restricted: bytes) -> None:
    readable = [path for path in PATHS if path != restricted]

    async def event_paths(client: RawClient, op: Op, request: bytes = b"") -> list[bytes]:
        client.send(1, op, request)
        paths = []
        while isinstance(event := await client.event_or_code(), tuple):
            paths.append(event[1])
        return paths

    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            client, watcher = [await RawClient.open(cluster.endpoints[0]) for _ in range(2)]

            async def write(*items: MultiItem) -> None:
                await client.call(1, Op.MULTI, pack_multi(items))
                assert sorted(await event_paths(watcher, Op.WHO_AM_I)) == readable

            await watcher.call(1, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
            await write(*[Create(path, b"", acl_without(ADMIN + READ * (path == restricted))) for path in PATHS])
            await write(*[SetData(path, b"new") for path in PATHS])
            for op in (Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2, Op.GET_ACL, Op.GET_ALL_CHILDREN_NUMBER):
                has_watch = op not in (Op.GET_ACL, Op.GET_ALL_CHILDREN_NUMBER)
                requests = [PathAndWatch(path, False).encode() if has_watch else pack_buffer(path) for path in PATHS]
                client.cork()
                for request in requests:
                    client.send(1, op, request)
                client.uncork()
                assert [path for path in PATHS if (await client.reply())[2] == 0] == readable, op
                if op in (Op.GET_DATA, Op.GET_CHILDREN):
                    multi = b"".join(MULTI_HEADER.pack(op, False, -1) + request for request in requests)
                    assert (await client.call(1, Op.MULTI_READ, multi + MULTI_END))[1].count(DENIED) == 1
            for watches in (SetWatches(0, PATHS, [], []), SetWatches(0, [], PATHS, []), SetWatches(0, [], [], PATHS)):
                assert await event_paths(client, Op.SET_WATCHES, watches.encode(Op.SET_WATCHES)) == readable
            await write(*map(Delete, reversed(PATHS)))

    on_simulated_loop(scenario)

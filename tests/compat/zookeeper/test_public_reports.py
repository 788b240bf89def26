"""Scenarios from public bug reports about quotas, TTL nodes, containers and ACLs in ZooKeeper and ClickHouse Keeper.

Each test runs on Quorate and on ZooKeeper 3.8.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl, make_digest_acl_credential

from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from quorate.errors import Refused
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    OPEN_ACL_UNSAFE,
    AclEntry,
    AuthPacket,
    Create,
    CreateTTL,
    Delete,
    MultiItem,
    Op,
    PathAndWatch,
    SetACL,
    SetData,
    pack_multi,
    read_acl,
    read_multi_results,
    read_stat,
)
from tests.support.zookeeper.frontend_cluster import ClusterThread
from tests.support.zookeeper.raw_client import RawClient, data_of
from tests.support.zookeeper.reference_server import reference_servers

QUOTA_ROOT = b"/zookeeper/quota"
AUTH_XID = -4
ALL_PERMISSIONS = 31
CREATOR_ONLY = (AclEntry(ALL_PERMISSIONS, b"auth", b""),)
ANN = AuthPacket(b"digest", b"ann:secret").encode()


@pytest.fixture(scope="module", params=["quorate", "zookeeper"])
def endpoint(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if request.param == "zookeeper":
        with reference_servers(tmp_path_factory.mktemp("zookeeper")) as [reference]:
            yield reference
    else:
        with ClusterThread() as thread:
            yield thread.hosts


def scenario(test: Callable[[RawClient, RawClient], Awaitable[None]]) -> Callable[[str], None]:
    """Run a test with two connections: one of the user `ann`, and an anonymous one."""

    async def main(endpoint: str) -> None:
        ann, anonymous = await RawClient.open(endpoint), await RawClient.open(endpoint)
        try:
            await ann.call(AUTH_XID, Op.AUTH, ANN)
            await test(ann, anonymous)
        finally:
            ann.close()
            anonymous.close()

    def run(endpoint: str) -> None:
        asyncio.run(main(endpoint))

    return run


async def write(raw: RawClient, item: MultiItem | SetACL) -> int:
    return (await raw.call(1, item.op, item.encode()))[0]


async def multi(raw: RawClient, *items: MultiItem) -> list[int]:
    code, body = await raw.call(1, Op.MULTI, pack_multi(items))
    assert code == ErrorCode.OK
    return [result.error for result in read_multi_results(JuteReader(body))]


async def set_quota(raw: RawClient, path: bytes, hard_count: int = -1, hard_bytes: int = -1) -> None:
    limits = b"count=-1,bytes=-1=;byteHardLimit=%d;countHardLimit=%d" % (hard_bytes, hard_count)
    for name, data in ((b"", b""), (b"/zookeeper_limits", limits), (b"/zookeeper_stats", b"count=0,bytes=0")):
        assert await write(raw, Create(QUOTA_ROOT + path + name, data)) == ErrorCode.OK


async def usage(raw: RawClient, path: bytes) -> bytes | None:
    request = PathAndWatch(QUOTA_ROOT + path + b"/zookeeper_stats", False)
    return data_of((await raw.call(1, Op.GET_DATA, request.encode()))[1])


@scenario
async def test_multi_sets_the_data_of_a_new_znode_under_a_quota(ann: RawClient, _: RawClient) -> None:
    """ZOOKEEPER-4219: the quota check did not find the znode, and the multi failed with MARSHALLINGERROR."""
    await write(ann, Create(b"/set", b""))
    await set_quota(ann, b"/set", hard_bytes=5)
    assert await multi(ann, Create(b"/set/a", b"1"), SetData(b"/set/a", b"123")) == [0, 0]
    assert await multi(ann, Create(b"/set/b", b""), SetData(b"/set/b", b"123")) == [0, ErrorCode.QUOTA_EXCEEDED]
    assert await usage(ann, b"/set") == b"count=2,bytes=3"


@scenario
async def test_multi_is_checked_against_the_usage_before_it(ann: RawClient, _: RawClient) -> None:
    """ZOOKEEPER-5074, which is still open. Quorate deliberately gives the same results as ZooKeeper 3.8."""
    await write(ann, Create(b"/over", b""))
    await set_quota(ann, b"/over", hard_count=2)
    assert await multi(ann, *(Create(b"/over/%d" % number, b"") for number in range(5))) == [0] * 5
    assert await usage(ann, b"/over") == b"count=6,bytes=0"
    assert await multi(ann, *(Delete(b"/over/%d" % number) for number in range(4))) == [0] * 4
    assert await multi(ann, Delete(b"/over/4"), Create(b"/over/5", b"")) == [0, ErrorCode.QUOTA_EXCEEDED]


@scenario
async def test_container_and_ttl_child_are_created_atomically(ann: RawClient, _: RawClient) -> None:
    """CURATOR-545: a crash between the two creates left a container forever. The report proposes a multi."""
    container = Create(b"/box", b"", flags=4, op=Op.CREATE_CONTAINER)
    assert await multi(ann, container, CreateTTL(b"/missing/touch", b"", 60_000)) == [0, ErrorCode.NO_NODE]
    assert await multi(ann, container, CreateTTL(b"/box/touch", b"", 60_000)) == [0, 0]
    assert await ann.call(1, Op.GET_ALL_CHILDREN_NUMBER, pack_buffer(b"/box")) == (ErrorCode.OK, b"\0\0\0\1")


@scenario
async def test_ttl_node_is_not_ephemeral_and_can_have_children(ann: RawClient, _: RawClient) -> None:
    """ZOOKEEPER-2901 confused TTLs with session ids, and ZOOKEEPER-3425 reports that TTL nodes can have children."""
    assert await write(ann, CreateTTL(b"/ttl", b"", 2**40 - 1)) == ErrorCode.OK
    stat = read_stat(JuteReader((await ann.call(1, Op.EXISTS, PathAndWatch(b"/ttl", False).encode()))[1]))
    assert stat.ephemeral_owner == 0
    assert await write(ann, Create(b"/ttl/child", b"", flags=1)) == ErrorCode.OK
    assert await write(ann, CreateTTL(b"/ttl/child/ttl", b"", 1)) == ErrorCode.NO_CHILDREN_FOR_EPHEMERALS


@scenario
async def test_open_entry_of_a_mixed_acl_is_kept(ann: RawClient, anonymous: RawClient) -> None:
    """ClickHouse issue 120177: Keeper dropped `world:anyone`, which locked out every client."""
    acl = (AclEntry(ALL_PERMISSIONS, b"world", b"anyone"), AclEntry(1, b"auth", b""))
    assert await write(ann, Create(b"/mixed", b"", acl)) == ErrorCode.OK
    stored = read_acl(JuteReader((await ann.call(1, Op.GET_ACL, pack_buffer(b"/mixed")))[1]))
    assert [entry.scheme for entry in stored] == [b"world", b"digest"]
    assert await write(anonymous, SetData(b"/mixed", b"x")) == ErrorCode.OK


@scenario
async def test_create_uses_credentials_from_the_same_packet(ann: RawClient, other: RawClient) -> None:
    """ClickHouse pull request 48595: an `auth` ACL did not see credentials that had only just been sent."""
    other.cork()
    other.send(AUTH_XID, Op.AUTH, ANN)
    other.send(1, Op.CREATE, Create(b"/pipelined", b"", CREATOR_ONLY).encode())
    other.uncork()
    assert [(await other.reply())[2] for _ in range(2)] == [ErrorCode.OK, ErrorCode.OK]
    assert await write(ann, SetData(b"/pipelined", b"x")) == ErrorCode.OK


@scenario
async def test_acl_can_name_the_digest_of_another_user(ann: RawClient, anonymous: RawClient) -> None:
    """ClickHouse pull request 33249: Keeper rejected a digest that was not the creator's own."""
    acl = (AclEntry(ALL_PERMISSIONS, b"digest", make_digest_acl_credential("ann", "secret").encode()),)
    assert await write(anonymous, Create(b"/gift", b"", acl)) == ErrorCode.OK
    assert await write(anonymous, SetData(b"/gift", b"x")) == ErrorCode.NO_AUTH
    assert await write(ann, SetData(b"/gift", b"x")) == ErrorCode.OK


@scenario
async def test_only_the_acl_of_the_quota_root_keeps_other_clients_from_setting_quotas(
    ann: RawClient, anonymous: RawClient
) -> None:
    """Checks the advice in `docs/operations/zookeeper-acls.md`."""
    await write(ann, Create(b"/vault", b"", CREATOR_ONLY))
    await set_quota(anonymous, b"/vault", hard_count=0)
    assert await write(ann, Create(b"/vault/key", b"")) == ErrorCode.QUOTA_EXCEEDED
    assert await write(ann, SetACL(QUOTA_ROOT, CREATOR_ONLY)) == ErrorCode.OK
    assert await write(anonymous, Create(QUOTA_ROOT + b"/other", b"")) == ErrorCode.NO_AUTH
    assert await write(ann, SetACL(QUOTA_ROOT, OPEN_ACL_UNSAFE)) == ErrorCode.OK


@pytest.mark.parametrize("endpoint", ["zookeeper"], indirect=True)
def test_replace_is_refused_by_a_server_that_compares_only_versions(endpoint: str) -> None:
    async def replace() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{endpoint}", "test") as client:
            await client.put("/replaced", "old")
            entry = await client.get("/replaced")
            assert entry is not None
            with pytest.raises(Refused, match="only a Quorate server"):
                await client.replace(entry, "new")
            assert await client.get("/replaced") == entry

    asyncio.run(replace())


@pytest.fixture
def owner(endpoint: str) -> Iterator[KazooClient]:
    client = KazooClient(endpoint, auth_data=[("digest", "ann:secret")])
    client.start()
    yield client
    client.stop()
    client.close()


def test_new_znodes_inherit_the_acl_of_the_nearest_ancestor(endpoint: str, owner: KazooClient) -> None:
    acl = [make_digest_acl("ann", "secret", all=True), make_acl("ip", "192.0.2.0/24", read=True)]
    owner.create("/inherited/vault", makepath=True)
    owner.set_acls("/inherited/vault", acl)

    async def create() -> None:
        async with ZooKeeperKVClient(f"zookeeper://ann:secret@{endpoint}/inherited/vault/chroot", "test") as client:
            await client.put("/put/a/b", "value")
            await client.create("/create/a", "value")
            await client.lock("/locks/a").acquire()
            await client.election("/elections/a").acquire()
            paths = [f"/inherited/vault/chroot{entry.key}" async for entry in client.scan()]
            assert [owner.get_acls(path)[0] for path in ("/inherited/vault/chroot", *paths)] == 12 * [acl]

    asyncio.run(create())


@pytest.mark.parametrize("is_readable", [True, False], ids=["masked", "unreadable"])
def test_no_znode_is_created_if_the_acl_cannot_be_copied(endpoint: str, owner: KazooClient, is_readable: bool) -> None:
    anyone = make_acl("world", "anyone", create=True, write=True, read=is_readable)
    parent = owner.create("/uncopied", acl=[make_digest_acl("ann", "secret", all=True), anyone], sequence=True)
    owner.create(f"{parent}/old")

    async def create() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{endpoint}{parent}", "test") as client:
            for write in client.put("/a", ""), client.create("/a/b", ""), client.lock("/a").acquire():
                with pytest.raises(Refused, match=f"inherits the ACL of {parent},"):
                    await write
            await client.put("/old", "changed")

    asyncio.run(create())
    assert owner.get_children(parent) == ["old"]

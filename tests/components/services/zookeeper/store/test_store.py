"""Tests for the write operations of the ZooKeeper store.

The expected results are those of ZooKeeper 3.8. They were compared with a real server when the tests were written.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.net.wire.zookeeper.jute import NULL, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    OPEN_ACL_UNSAFE,
    STAT,
    AclEntry,
    Create,
    Delete,
    Op,
    SetACL,
    SetData,
    Stat,
    pack_acl,
    pack_multi,
    pack_stat,
)
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.permissions import OPEN_ACL
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.zookeeper.store_helpers import SESSION, Writer

MARSHALLING, BAD_ARGUMENTS = -5, -8
NO_NODE, BAD_VERSION, NO_CHILDREN_FOR_EPHEMERALS = -101, -103, -108
NODE_EXISTS, NOT_EMPTY, INVALID_ACL = -110, -111, -114


@pytest.fixture
def writer() -> Writer:
    return Writer()


def test_new_store_matches_a_fresh_zookeeper_server(writer: Writer) -> None:
    tree = writer.store.tree
    assert sorted(tree.root.children) == [b"zookeeper"]
    assert writer.stat(b"/") == Stat(0, 0, 0, 0, 0, -1, 0, 0, 0, 1, 0)
    assert writer.stat(b"/zookeeper") == Stat(0, 0, 0, 0, 0, -2, 0, 0, 0, 2, 0)
    assert writer.stat(b"/zookeeper/quota") == Stat(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)
    assert writer.stat(b"/zookeeper/config") == Stat(0, 0, 0, 0, 0, 0, -1, 0, 0, 0, 0)
    assert tree.get(b"") is tree.get(b"/") is tree.root
    assert tree.get(b"//") is tree.get(b"x") is tree.get(b"/x") is tree.get(b"/zookeeper/") is None


def test_create_sets_stats_and_emits_events(writer: Writer) -> None:
    assert writer.create(b"/a", b"data") == (0, 2, pack_buffer(b"/a"), ((1, b"/a", OPEN_ACL), (4, b"/", OPEN_ACL)))
    assert writer.stat(b"/a") == Stat(2, 2, 2, 2, 0, 0, 0, 0, 4, 0, 2)
    assert writer.stat(b"/") == Stat(0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 2)
    node = writer.store.tree.get(b"/a")
    assert node is not None and node.data_buffer == pack_buffer(b"data") and node.acl == pack_acl(OPEN_ACL_UNSAFE)
    assert writer.create(b"/a/b")[3] == ((1, b"/a/b", OPEN_ACL), (4, b"/a", OPEN_ACL))


def test_create2_also_returns_the_stat(writer: Writer) -> None:
    result = writer.execute(Create(b"/a", b"data", op=Op.CREATE2))
    assert result[2] == pack_buffer(b"/a") + pack_stat(writer.stat(b"/a"))


@pytest.mark.parametrize(
    ("path", "error"),
    [
        (b"", BAD_ARGUMENTS),
        (b"a", BAD_ARGUMENTS),
        (b"a/b", NO_NODE),
        (b"/", NODE_EXISTS),
        (b"//", BAD_ARGUMENTS),
        (b"//x", BAD_ARGUMENTS),
        (b"/there/", BAD_ARGUMENTS),
        (b"/there//x", NO_NODE),
        (b"/missing/x", NO_NODE),
        (b"/missing/\0", BAD_ARGUMENTS),
        (b"/there/.", BAD_ARGUMENTS),
        (b"/there/..", BAD_ARGUMENTS),
        (b"/there/\x01", BAD_ARGUMENTS),
        (b"/there/\xff", BAD_ARGUMENTS),
        (b"/there", NODE_EXISTS),
        (b"/ephemeral/x", NO_CHILDREN_FOR_EPHEMERALS),
    ],
)
def test_invalid_create_is_rejected(writer: Writer, path: bytes, error: int) -> None:
    writer.create(b"/there")
    writer.create(b"/ephemeral", flags=1)
    before = writer.store.tree.node_count
    assert writer.create(path) == (error, 4, b"", ())
    assert writer.store.tree.node_count == before


@pytest.mark.parametrize("flags", [5, 6])
def test_plain_create_rejects_ttl_flags(writer: Writer, flags: int) -> None:
    assert writer.create(b"/a", flags=flags)[0] == BAD_ARGUMENTS


@pytest.mark.parametrize("flags", [7, 8, -1])
def test_create_with_unknown_flags_is_rejected(writer: Writer, flags: int) -> None:
    assert writer.create(b"/a", flags=flags)[0] == BAD_ARGUMENTS


def test_path_length_limit_accounts_for_sequence_suffix(writer: Writer) -> None:
    path = b"/" + b"a" * 4_085
    for too_long in (path + b"b", b"/a" * 500_000):
        for item in (Create(too_long, b""), SetData(too_long, b""), Delete(too_long)):
            assert writer.execute(item)[0] in (BAD_ARGUMENTS, NO_NODE)
    assert writer.create(path, flags=2)[0] == 0
    assert writer.set_data(path + b"0000000000", b"1")[0] == 0
    assert writer.delete(path + b"0000000000")[0] == 0


def test_create_with_invalid_acl_is_rejected(writer: Writer) -> None:
    assert writer.execute(Create(b"/a", b"", ()))[0] == INVALID_ACL
    assert writer.execute(Create(b"/missing/a", b"", ()))[0] == INVALID_ACL
    assert writer.execute(Create(b"a", b"", ()))[0] == BAD_ARGUMENTS
    assert writer.execute(Create(b"/a", b"", (AclEntry(1, b"nobody", b""),)))[0] == INVALID_ACL


def test_sequential_names_count_creates_and_not_deletes(writer: Writer) -> None:
    writer.create(b"/q")
    assert writer.create(b"/q/n-", flags=2)[2] == pack_buffer(b"/q/n-0000000000")
    assert writer.create(b"/q/x")[0] == 0
    assert writer.delete(b"/q/x")[0] == 0
    assert writer.create(b"/q/n-", flags=2)[2] == pack_buffer(b"/q/n-0000000002")
    assert writer.stat(b"/q").cversion == 4
    assert writer.create(b"/q/", flags=2)[2] == pack_buffer(b"/q/0000000003")
    assert writer.create(b"/q/.", flags=3)[2] == pack_buffer(b"/q/.0000000004")


@pytest.mark.parametrize(("creates", "children"), [(2**30 - 1, 3), (2**30 + 5, 0), (2**31 - 2, 2)])
def test_sequence_survives_the_wrap_of_cversion(writer: Writer, creates: int, children: int) -> None:
    writer.create(b"/q")
    for number in range(children):
        writer.create(b"/q/%d" % number)
    node = writer.store.tree.get(b"/q")
    assert node is not None
    fields = list(STAT.unpack(node.stat))
    fields[5] = ((2 * creates - children) + 2**31) % 2**32 - 2**31
    node.stat = STAT.pack(*fields)
    assert writer.create(b"/q/n", flags=2)[2] == pack_buffer(b"/q/n%010d" % creates)
    writer.delete(b"/q/n%010d" % creates)
    assert writer.create(b"/q/n", flags=2)[2] == pack_buffer(b"/q/n%010d" % (creates + 1))


def test_sequence_number_does_not_wrap_at_its_maximum(writer: Writer) -> None:
    writer.create(b"/q")
    node = writer.store.tree.get(b"/q")
    assert node is not None
    fields = list(STAT.unpack(node.stat))
    fields[5] = -2  # 2 * (2**31 - 1) as a 32-bit integer
    node.stat = STAT.pack(*fields)
    assert writer.create(b"/q/n", flags=2)[2] == pack_buffer(b"/q/n2147483647")
    assert writer.create(b"/q/n", flags=2)[0] == NODE_EXISTS


def test_ephemeral_znode_records_its_owner(writer: Writer) -> None:
    writer.create(b"/e", flags=1)
    assert writer.stat(b"/e").ephemeral_owner == SESSION
    assert writer.store.tree.ephemerals == {SESSION: {b"/e": None}}
    writer.delete(b"/e")
    assert writer.store.tree.ephemerals == {}


def test_delete_checks_children_and_version_and_updates_parent(writer: Writer) -> None:
    writer.create(b"/a")
    writer.create(b"/a/b")
    assert writer.delete(b"/a")[0] == NOT_EMPTY
    assert writer.delete(b"/a/b", 1)[0] == BAD_VERSION
    assert writer.delete(b"/a/b", 0) == (0, 6, b"", ((2, b"/a/b", OPEN_ACL), (4, b"/a", OPEN_ACL)))
    assert writer.store.tree.get(b"/a/b") is None
    assert writer.stat(b"/a") == Stat(2, 2, 2, 2, 0, 2, 0, 0, 0, 0, 6)
    assert writer.delete(b"/a", -1)[0] == 0
    assert writer.delete(b"/a", -1)[0] == NO_NODE


@pytest.mark.parametrize(
    ("path", "error"),
    [
        (b"/", BAD_ARGUMENTS),
        (b"", BAD_ARGUMENTS),
        (b"a", BAD_ARGUMENTS),
        (b"/\0", BAD_ARGUMENTS),
        (b"/zookeeper", BAD_ARGUMENTS),
        (b"/zookeeper/quota", BAD_ARGUMENTS),
        (b"/zookeeper/config", BAD_ARGUMENTS),
        (b"/missing", NO_NODE),
        (b"/zookeeper/", NO_NODE),
        (b"//zookeeper", NO_NODE),
    ],
)
def test_invalid_delete_is_rejected(writer: Writer, path: bytes, error: int) -> None:
    assert writer.delete(path)[0] == error


def test_set_data_checks_version_and_updates_stat(writer: Writer) -> None:
    writer.create(b"/a", b"old")
    result = writer.set_data(b"/a", b"newer", 0)
    assert result == (0, 3, pack_stat(Stat(2, 3, 2, 3, 1, 0, 0, 0, 5, 0, 2)), ((3, b"/a", OPEN_ACL),))
    assert writer.set_data(b"/a", b"x", 0)[0] == BAD_VERSION
    assert writer.set_data(b"/a", b"x", -1)[0] == 0
    assert writer.set_data(b"/missing", b"")[0] == NO_NODE
    assert writer.set_data(b"", b"")[0] == BAD_ARGUMENTS
    assert writer.set_data(b"/a/", b"")[0] == BAD_ARGUMENTS
    assert writer.set_data(b"/", b"root")[0] == 0


def test_null_data_stays_null(writer: Writer) -> None:
    writer.create(b"/a", None)
    node = writer.store.tree.get(b"/a")
    assert node is not None and node.data_buffer == NULL and writer.stat(b"/a").data_length == 0
    writer.set_data(b"/a", b"")
    assert node.data_buffer == bytes(4)
    writer.set_data(b"/a", None)
    assert node.data_buffer == NULL


@pytest.mark.parametrize(("version", "next_version"), [(2**31 - 1, -(2**31)), (-2, 0), (-(2**31), -(2**31) + 1)])
def test_version_wraps_and_skips_the_wildcard_version(writer: Writer, version: int, next_version: int) -> None:
    writer.create(b"/a")
    node = writer.store.tree.get(b"/a")
    assert node is not None
    fields = list(STAT.unpack(node.stat))
    fields[4] = version
    node.stat = STAT.pack(*fields)
    assert writer.set_data(b"/a", b"", version)[0] == 0
    assert writer.stat(b"/a").version == next_version


def test_set_acl_checks_version_and_validates_acl(writer: Writer) -> None:
    writer.create(b"/a")
    acl = (AclEntry(1, b"digest", b"user:hash"), AclEntry(16, b"world", b"anyone"))
    result = writer.execute(SetACL(b"/a", acl, 0))
    assert result == (0, 3, pack_stat(Stat(2, 2, 2, 2, 0, 0, 1, 0, 0, 0, 2)), ())
    node = writer.store.tree.get(b"/a")
    assert node is not None and node.acl == pack_acl(acl)
    assert writer.execute(SetACL(b"/a", acl, 0))[0] == BAD_VERSION
    assert writer.execute(SetACL(b"/a", ()))[0] == INVALID_ACL
    assert writer.execute(SetACL(b"/missing", ()))[0] == INVALID_ACL
    assert writer.execute(SetACL(b"/missing", acl))[0] == NO_NODE
    assert writer.execute(SetACL(b"bad", acl))[0] == BAD_ARGUMENTS


def test_every_command_takes_one_zxid() -> None:
    store = ZooKeeperStore(first_zxid=7 << 32)
    results = store.apply([commands.write(1, 1, Op.CREATE, b""), commands.expire_session(1, 1)], 5)
    assert [result[:2] for result in results] == [(-112, (7 << 32) + 1), (-112, (7 << 32) + 2)]


@pytest.mark.parametrize("command", [b"", commands.write(1, 1, 999, b""), commands.expire_session(1, 1) + b"new field"])
def test_undecodable_command_is_not_skipped(command: bytes) -> None:
    with pytest.raises(UndecodableCommandError):
        ZooKeeperStore().apply([command], 5)


VALID_BODIES = [
    (Op.CREATE, Create(b"/x", b"data").encode()),
    (Op.CREATE2, Create(b"/x", None, flags=3).encode()),
    (Op.DELETE, Delete(b"/x").encode()),
    (Op.SET_DATA, SetData(b"/x", b"data").encode()),
    (Op.SET_ACL, SetACL(b"/x", OPEN_ACL_UNSAFE).encode()),
    (Op.MULTI, pack_multi((Create(b"/x", b""), SetData(b"/x", b"data"), Delete(b"/x")))),
]


@pytest.mark.parametrize(("op", "body"), VALID_BODIES)
def test_truncated_commands_return_marshalling_error(writer: Writer, op: int, body: bytes) -> None:
    writer.write(Op.CREATE, Create(b"/other", b"").encode())  # puts the ACL in the cache
    for size in range(len(body)):
        assert writer.write(op, body[:size])[0] == MARSHALLING
    assert writer.store.tree.get(b"/x") is None
    writer.write(Op.CREATE, Create(b"/x", b"").encode())
    assert writer.write(op, body + b"later fields")[0] in (0, NODE_EXISTS)


@given(st.sampled_from([*VALID_BODIES, (Op.CLOSE_SESSION, b"")]), st.binary(), st.data())
def test_corrupt_requests_always_produce_a_result(case: tuple[int, bytes], noise: bytes, data: st.DataObject) -> None:
    writer = Writer()
    op, body = case
    offset = data.draw(st.integers(0, len(body)))
    writer.write(op, body[:offset] + noise)
    writer.write(op, body[:offset] + noise + body[offset + len(noise) :])
    writer.write(op, noise)
    assert writer.store.zxid == 4


def test_digest_is_equal_only_for_equal_stores() -> None:
    first, second = Writer(), Writer()
    for writer in (first, second):
        for number in range(20):
            writer.create(b"/n", b"x", flags=number % 4)
        writer.delete(b"/n0000000002")
    assert first.store.digest() == second.store.digest()
    second.set_data(b"/n0000000003", b"y")
    assert first.store.digest() != second.store.digest()


def test_data_bytes_counts_all_paths_and_data() -> None:
    writer = Writer()
    before = writer.store.tree.data_bytes
    assert before == len("/" + "/zookeeper" + "/zookeeper/quota" + "/zookeeper/config")
    writer.create(b"/a", b"12345")
    writer.create(b"/a/b", None)
    writer.set_data(b"/a", b"1")
    writer.write(Op.MULTI, pack_multi((SetData(b"/a", b"none of this"), Delete(b"/a/b"), Delete(b"/missing"))))
    assert writer.store.tree.data_bytes == before + len("/a1/a/b")
    writer.delete(b"/a/b")
    writer.delete(b"/a")
    assert writer.store.tree.data_bytes == before


def test_result_body_can_be_decoded_with_reader() -> None:
    assert JuteReader(Writer().create(b"/a")[2]).string("path") == b"/a"

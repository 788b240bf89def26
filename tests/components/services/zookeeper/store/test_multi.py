"""Tests for multi (transaction) requests in the ZooKeeper store."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
    MULTI_END,
    MULTI_HEADER,
    OPEN_ACL_UNSAFE,
    Check,
    Create,
    Delete,
    MultiItem,
    MultiResult,
    Op,
    SetACL,
    SetData,
    pack_multi,
    read_multi_results,
)
from quorate.services.zookeeper.store.tree import Result
from tests.support.zookeeper.store_helpers import Writer


def multi(writer: Writer, *items: MultiItem) -> Result:
    return writer.write(Op.MULTI, pack_multi(items))


def errors(result: Result) -> list[int]:
    results = read_multi_results(JuteReader(result[2]))
    assert all(item.op is Op.ERROR for item in results)
    return [item.error for item in results]


def test_all_operations_share_one_zxid() -> None:
    writer = Writer()
    result = multi(
        writer,
        Create(b"/a", b""),
        Create(b"/a/b", b"", op=Op.CREATE2),
        Check(b"/a/b", 0),
        SetData(b"/a", b"1"),
        Delete(b"/a/b"),
    )
    assert result[:2] == (0, 2)
    results = read_multi_results(JuteReader(result[2]))
    assert [item.op for item in results] == [Op.CREATE, Op.CREATE2, Op.CHECK, Op.SET_DATA, Op.DELETE]
    assert [item.path for item in results] == [b"/a", b"/a/b", None, None, None]
    assert results[3].stat is not None and results[3].stat.version == 1
    events = [event[:2] for event in result[3]]
    assert events == [(1, b"/a"), (4, b"/"), (1, b"/a/b"), (4, b"/a"), (3, b"/a"), (2, b"/a/b"), (4, b"/a")]
    stat = writer.stat(b"/a")
    assert (stat.czxid, stat.mzxid, stat.pzxid, stat.cversion) == (2, 2, 2, 2)


def test_failed_multi_is_fully_rolled_back() -> None:
    writer, reference = Writer(), Writer()
    for target in (writer, reference):
        target.create(b"/a", b"old")
        target.create(b"/a/e", flags=1)
        target.create(b"/d")
    result = multi(
        writer,
        Create(b"/new", b"", flags=1),
        Create(b"/new-", b"", flags=2),
        SetData(b"/a", b"new"),
        Delete(b"/a/e"),
        Delete(b"/d"),
        Check(b"/a", 0),
        Delete(b"/a"),
    )
    assert result[0] == 0 and result[3] == ()
    assert errors(result) == [0, 0, 0, 0, 0, -103, -2]
    reference.create(b"bad")  # consume a zxid, so that both stores have the same one
    assert writer.store.digest() == reference.store.digest()
    assert writer.store.tree.node_count == reference.store.tree.node_count
    assert writer.create(b"/a/e")[0] == -110


def test_sequence_numbers_increase_within_one_multi() -> None:
    writer = Writer()
    result = multi(writer, Create(b"/n", b"", flags=2), Create(b"/n", b"", flags=2))
    paths = [item.path for item in read_multi_results(JuteReader(result[2]))]
    assert paths == [b"/n0000000000", b"/n0000000001"]


def test_operations_see_effects_of_earlier_operations() -> None:
    writer = Writer()
    assert errors(multi(writer, Delete(b"/a"), Create(b"/a", b""))) == [-101, -2]
    assert multi(writer, Create(b"/a", b""), Create(b"/a/b", b""), Delete(b"/a/b"), Delete(b"/a"))[0] == 0
    assert writer.store.tree.get(b"/a") is None


def test_empty_multi_succeeds() -> None:
    assert multi(Writer()) == (0, 2, MULTI_END, ())


@pytest.mark.parametrize("flags", [5, 9])
def test_create_with_unsupported_flags_is_rejected(flags: int) -> None:
    assert errors(multi(Writer(), Create(b"/a", b"", flags=flags))) == [-8]


def test_create_container_in_multi_returns_create2_result() -> None:
    writer = Writer()
    result = multi(writer, Create(b"/box", b"", flags=4, op=Op.CREATE_CONTAINER), Create(b"/box/a", b""))
    (box, child) = read_multi_results(JuteReader(result[2]))
    assert (box.op, box.path, box.stat and box.stat.ephemeral_owner) == (Op.CREATE2, b"/box", 0)
    assert child == MultiResult(Op.CREATE, path=b"/box/a")


def test_create_ttl_in_multi_ignores_the_ttl_without_a_ttl_flag() -> None:
    items = MULTI_HEADER.pack(Op.CREATE_TTL, False, -1) + Create(b"/a", b"").encode() + bytes(8)
    result = Writer().write(
        Op.MULTI, items + MULTI_HEADER.pack(Op.DELETE, False, -1) + Delete(b"/").encode() + MULTI_END
    )
    assert read_multi_results(JuteReader(result[2])) == [MultiResult(Op.ERROR, 0), MultiResult(Op.ERROR, -8)]


def test_set_acl_in_multi_is_a_marshalling_error() -> None:
    body = MULTI_HEADER.pack(Op.SET_ACL, False, -1) + SetACL(b"/", OPEN_ACL_UNSAFE).encode() + MULTI_END
    assert Writer().write(Op.MULTI, body)[0] == -5

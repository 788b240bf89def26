"""Tests for snapshots of the ZooKeeper store, which must capture exactly the state at which they were started."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.net.wire.zookeeper.protocol import (
    OPEN_ACL_UNSAFE,
    AclEntry,
    Check,
    Create,
    Delete,
    MultiItem,
    Op,
    SetACL,
    SetData,
    pack_multi,
)
from quorate.services.zookeeper.store import commands, snapshot
from quorate.services.zookeeper.store.snapshot import FORMAT_VERSION, SnapshotLoader
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.zookeeper.store_helpers import PASSWORD, SESSION, Writer

PATHS = [b"/a", b"/b", b"/a/a", b"/a/b", b"/b/a", b"/b/b", b"/a/a/a", b"/a/a/b", b"/b/b/c"]
DIGEST_ACL = (AclEntry(31, b"digest", b"user:hash"),)

paths = st.sampled_from(PATHS)
changes = st.one_of(
    st.builds(Create, paths, st.binary(max_size=3), st.sampled_from([OPEN_ACL_UNSAFE, DIGEST_ACL]), st.integers(0, 4)),
    st.builds(Create, paths, st.binary(max_size=3)),
    st.builds(Delete, paths),
    st.builds(SetData, paths, st.none() | st.binary(max_size=3)),
)
writes = st.one_of(
    changes,
    st.builds(SetACL, paths, st.just(DIGEST_ACL)),
    st.lists(st.one_of(changes, st.builds(Check, paths, st.integers(0, 1))), max_size=4),
    st.sampled_from(["end the second session", "begin a session"]),
)
Write = Create | Delete | SetData | SetACL | list[MultiItem] | str


def perform(writer: Writer, write: Write) -> None:
    if isinstance(write, list):
        writer.write(Op.MULTI, pack_multi(tuple(write)))
    elif write == "end the second session":
        session = writer.store.sessions.get(SESSION + 1)
        writer.apply(commands.expire_session(SESSION + 1, session.epoch if session else 0))
    elif write == "begin a session":
        writer.apply(commands.create_session(SESSION + 2, 5000, PASSWORD, 3))
    else:
        assert not isinstance(write, str)
        writer.execute(write)


def restore_store(chunks: list[bytes]) -> ZooKeeperStore:
    store = ZooKeeperStore()
    Writer(store).create(b"/gone")
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return store


@settings(deadline=None)
@given(st.lists(writes, max_size=25), st.lists(st.none() | writes, max_size=60), st.integers(1, 3), st.booleans())
def test_snapshot_is_consistent_during_concurrent_writes(
    before: list[Write], during: list[Write | None], nodes_per_chunk: int, ephemeral_leaf: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        # Use small chunks, so that even a small tree needs many of them.
        patch.setattr(snapshot, "STEP_ITEMS", nodes_per_chunk)
        writer, reference = Writer(), Writer()
        for target in (writer, reference):
            second = Writer(target.store, SESSION + 1)
            second.create(b"/a", flags=int(ephemeral_leaf))
            second.create(b"/b/b", flags=1)
            for write in before:
                perform(target, write)
        expected = reference.store.digest()
        stream = writer.store.snapshot()
        chunks: list[bytes] = []
        # None in `during` means "take the next chunk", so writes occur before, between and after chunks.
        for step in during:
            if step is None:
                chunks.extend([chunk] if (chunk := next(stream, None)) is not None else [])
            else:
                perform(writer, step)
                perform(reference, step)
        chunks.extend(stream)
        copy = restore_store(chunks)
        assert copy.digest() == expected
        assert copy.tree.node_count == sum(1 for _ in copy._walk())
        assert writer.store.digest() == reference.store.digest()
        # The copy's statistics reflect the restored zxid.
        assert copy.stats()["zxid"] == copy.zxid
        assert writer.store.tree.overlay is None


@settings(deadline=None)
@given(st.lists(writes, max_size=30), st.randoms(use_true_random=False))
def test_parents_and_children_can_be_restored_in_any_order(before: list[Write], shuffler: random.Random) -> None:
    writer = Writer()
    for write in before:
        perform(writer, write)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "STEP_ITEMS", 1)
        header, *rest = writer.store.snapshot()
    shuffler.shuffle(rest)
    assert restore_store([header, *rest]).digest() == writer.store.digest()


def test_znode_changed_after_being_written_may_appear_twice() -> None:
    writer = Writer()
    writer.create(b"/a", b"old")
    expected = writer.store.digest()
    stream = writer.store.snapshot()
    stream.nodes_per_chunk = 1
    chunks = [next(stream) for _ in range(5)]
    writer.set_data(b"/a", b"new")
    chunks += stream
    assert sum(chunk.count(b"old") for chunk in chunks) == 2
    assert restore_store(chunks).digest() == expected


def small_snapshot() -> list[bytes]:
    writer = Writer()
    for path in (b"/a", b"/a/a", b"/a/b"):
        writer.create(path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "STEP_ITEMS", 2)
        return list(writer.store.snapshot())


def test_missing_chunk_is_detected() -> None:
    chunks = small_snapshot()
    store = ZooKeeperStore()
    initial_digest = store.digest()
    for missing in range(len(chunks)):
        decoded = msgspec.msgpack.decode(chunks[missing])
        if decoded[0] == 3 and not any(nodes[0] for _, nodes in decoded[2]):
            continue  # the chunk is empty
        with pytest.raises(ValueError, match="snapshot"):
            loader = store.restore()
            for chunk in chunks[:missing] + chunks[missing + 1 :]:
                loader.feed(chunk)
            loader.finish()
    assert store.digest() == initial_digest


def test_snapshot_without_chunks_is_rejected() -> None:
    with pytest.raises(ValueError, match="header is missing"):
        ZooKeeperStore().restore().finish()


@given(st.binary(max_size=60), st.integers(0, 20), st.data())
def test_malformed_chunk_leaves_store_unchanged(noise: bytes, chunk_index: int, data: st.DataObject) -> None:
    chunks = small_snapshot()
    good = chunks[chunk_index % len(chunks)]
    offset = data.draw(st.integers(0, len(good)))
    for bad in (noise, good[:offset], good[:offset] + noise, good[:offset] + noise + good[offset + len(noise) :]):
        store = ZooKeeperStore()
        initial_digest = store.digest()
        loader: SnapshotLoader = store.restore()
        loader.feed(chunks[0])
        try:
            loader.feed(bad)
            loader.finish()
        except ValueError:
            assert store.digest() == initial_digest


@pytest.mark.parametrize("version", [FORMAT_VERSION - 1, FORMAT_VERSION + 1])
def test_unknown_format_is_rejected(version: int) -> None:
    """The format is checked before the other header fields are decoded."""
    with pytest.raises(UnknownFormatError, match=f"the ZooKeeper snapshot has format {version}"):
        ZooKeeperStore().restore().feed(msgspec.msgpack.encode((1, version, "a zxid of another kind")))


def test_closing_snapshot_early_releases_overlay() -> None:
    writer = Writer()
    stream = writer.store.snapshot()
    next(stream)
    writer.create(b"/a")
    assert writer.store.tree.overlay
    stream.close()
    assert writer.store.tree.overlay is None
    assert list(stream) == []
    assert restore_store(list(writer.store.snapshot())).digest() == writer.store.digest()


def test_closing_snapshot_before_first_chunk_releases_overlay() -> None:
    writer = Writer()
    writer.store.snapshot().close()
    assert writer.store.tree.overlay is None


@pytest.mark.integration
def test_chunk_size_is_bounded() -> None:
    writer = Writer()
    writer.create(b"/p")
    for number in range(5000):
        writer.create(b"/p/%d" % number, b"x" * (number % 300))
    chunks = list(writer.store.snapshot())
    assert max(map(len, chunks)) <= 512 << 10
    assert len(chunks) >= 5
    assert restore_store(chunks).digest() == writer.store.digest()

"""Tests for the session commands of the ZooKeeper store: create, attach, close and expire."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.protocol import Create, Op
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.commands import SESSION_ENDED, SESSION_OPENED, session_event
from quorate.services.zookeeper.store.permissions import OPEN_ACL
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.zookeeper.store_helpers import PASSWORD, SESSION, Writer

BAD_ARGUMENTS, SESSION_EXPIRED, AUTH_FAILED, SESSION_MOVED = -8, -112, -115, -118


def test_create_session_stores_session_and_emits_event() -> None:
    store = ZooKeeperStore()
    (result,) = store.apply([commands.create_session(SESSION, 4000, PASSWORD, 2)], 1)
    assert result[:2] == (0, 1)
    assert commands.read_session_reply(result[2]) == (4000, 1)
    assert result[3] == (session_event(SESSION_OPENED, SESSION),)
    session = store.sessions[SESSION]
    assert (session.timeout_ms, session.password, session.owner, session.epoch) == (4000, PASSWORD, 2, 1)


@pytest.mark.parametrize(
    ("session_id", "password"), [(0, PASSWORD), (SESSION, PASSWORD), (5, b"short"), (5, PASSWORD + b"x")]
)
def test_create_session_rejects_invalid_id_or_password(session_id: int, password: bytes) -> None:
    writer = Writer()
    assert writer.apply(commands.create_session(session_id, 4000, password, 1))[0] == BAD_ARGUMENTS
    assert list(writer.store.sessions) == [SESSION]


def test_attach_moves_session_and_fences_former_owner() -> None:
    writer = Writer()
    result = writer.apply(commands.attach(SESSION, writer.epoch, PASSWORD, 9000, 3))
    assert commands.read_session_reply(result[2]) == (9000, 2)
    session = writer.store.sessions[SESSION]
    assert (session.owner, session.timeout_ms, session.epoch) == (3, 9000, 2)
    assert writer.create(b"/late")[0] == SESSION_MOVED
    assert writer.apply(commands.close_session(SESSION, writer.epoch))[0] == SESSION_MOVED
    writer.epoch = 2
    assert writer.create(b"/a")[0] == 0


def test_attach_with_wrong_password_id_or_epoch_changes_nothing() -> None:
    writer = Writer()
    assert writer.apply(commands.attach(SESSION, writer.epoch, b"x" * 16, 9000, 3))[0] == AUTH_FAILED
    assert writer.apply(commands.attach(SESSION + 1, writer.epoch, PASSWORD, 9000, 3))[0] == SESSION_EXPIRED
    assert writer.apply(commands.attach(SESSION, writer.epoch - 1, PASSWORD, 9000, 3))[0] == SESSION_MOVED
    assert writer.create(b"/a")[0] == 0


def test_write_from_unknown_session_is_rejected() -> None:
    store = ZooKeeperStore()
    (result,) = store.apply([commands.write(9, 1, Op.CREATE, Create(b"/a", b"").encode())], 1)
    assert result == (SESSION_EXPIRED, 1, b"", ())
    assert store.tree.get(b"/a") is None


@pytest.mark.parametrize("end", [commands.close_session, commands.expire_session])
def test_ending_a_session_deletes_its_ephemerals_in_one_zxid(end: object) -> None:
    assert callable(end)
    writer = Writer()
    other = Writer(writer.store, SESSION + 1)
    writer.create(b"/p")
    writer.create(b"/p/b", flags=1)
    writer.create(b"/p/a", flags=1)
    writer.create(b"/e", flags=1)
    other.create(b"/p/other", flags=1)
    result = writer.apply(end(SESSION, writer.epoch))
    assert result == (
        0,
        8,
        b"",
        (
            (2, b"/e", OPEN_ACL),
            (4, b"/", OPEN_ACL),
            (2, b"/p/a", OPEN_ACL),
            (4, b"/p", OPEN_ACL),
            (2, b"/p/b", OPEN_ACL),
            (4, b"/p", OPEN_ACL),
            session_event(SESSION_ENDED, SESSION),
        ),
    )
    assert list(writer.store.sessions) == [SESSION + 1]
    assert writer.store.tree.ephemerals == {SESSION + 1: {b"/p/other": None}}
    assert (writer.stat(b"/p").cversion, writer.stat(b"/p").pzxid, writer.stat(b"/p").num_children) == (5, 8, 1)
    assert writer.create(b"/a")[0] == SESSION_EXPIRED


def test_ephemeral_create_after_session_end_is_rejected() -> None:
    """The znode would never be deleted, because its owner cannot expire again."""
    for end in (commands.close_session, commands.expire_session):
        writer = Writer()
        writer.apply(end(SESSION, writer.epoch))
        assert writer.create(b"/late", flags=1)[0] == SESSION_EXPIRED
        assert writer.store.tree.get(b"/late") is None


def test_attach_invalidates_expiry_for_the_previous_epoch() -> None:
    writer = Writer()
    expire = commands.expire_session(SESSION, writer.epoch)
    writer.apply(commands.attach(SESSION, writer.epoch, PASSWORD, 4000, 2))
    assert writer.apply(expire)[0] == SESSION_MOVED
    assert SESSION in writer.store.sessions

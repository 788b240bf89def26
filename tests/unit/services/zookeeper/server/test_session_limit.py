"""One host cannot use up the sessions of all others."""

from __future__ import annotations

from quorate.services.zookeeper.server.session_limit import SessionRoom
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import Store

NODE = 1


def open_all(store: Store, room: SessionRoom, host: str) -> list[int]:
    """As many sessions as the room takes."""
    opened: list[int] = []
    while room.takes(f"{host}:{len(opened)}"):
        session = len(store.sessions) + 1
        store.apply([commands.create_session(session, 10_000, bytes(16), NODE)], 0)
        room.opened(session, f"{host}:{len(opened)}")
        room.count()
        opened.append(session)
    return opened


def test_hosts_with_few_sessions_share_a_reserve() -> None:
    store = Store()
    room = SessionRoom(store, NODE, max_connections=200)
    assert [len(open_all(store, room, host)) for host in "abcd"] == [400, 60, 40, 0]


def test_sessions_that_ended_count_for_their_host_no_more() -> None:
    store = Store()
    room = SessionRoom(store, NODE, max_connections=200)
    open_all(store, room, "hasty")
    first, second, *_ = open_all(store, room, "other")
    room.ended(first)
    assert room.takes("other:1")
    room.opened(first, "other:1")
    del store.sessions[second]
    assert not room.takes("other:1")
    room.restored()
    assert room.takes("other:1")

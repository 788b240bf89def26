"""Attacks on the ZooKeeper service, with frames of our own making: kazoo has no words for most."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable

from attacks.target import Target
from attacks.zookeeper_session import Session, request
from quorate.wire.zookeeper.protocol import (
    ANYONE,
    MULTI_END,
    MULTI_HEADER,
    AccessRule,
    AuthPacket,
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

PARENT = b"/tree/0"
"""It has 50,000 children."""
EPHEMERAL = 1
LONG = 1_000_000


def nothing(target: Target) -> None:
    """Nothing at all: what the machine makes of the figures."""
    target.begin()
    threading.Event().wait()


def at_once(count: int, work: Callable[[], None]) -> None:
    """In so many threads, until the process ends."""
    threads = [threading.Thread(target=work, daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def multi_read_of_one_znode(target: Target) -> None:
    """A multiRead of 144 KB that names one znode of 100 KB again and again."""
    session = Session(target)
    session.call(Op.CREATE, Create(b"/big", bytes(100_000)).encode())
    item = MULTI_HEADER.pack(Op.GET_DATA, False, -1) + PathAndWatch(b"/big", False).encode()
    target.begin()
    while True:
        session.call(Op.MULTI_READ, item * (144_000 // len(item)) + MULTI_END)


def creates(parent: bytes, flags: int = 0) -> tuple[MultiItem, ...]:
    """As many as go into one request."""
    return tuple(Create(parent + b"/%d" % number, b"", flags=flags) for number in range(17_000))


def deletes(items: tuple[MultiItem, ...]) -> tuple[MultiItem, ...]:
    return tuple(Delete(item.path) for item in items)


def multi_of_17000_creates(target: Target) -> None:
    """A multi that creates 17,000 znodes, and another one that deletes them."""
    session = Session(target)
    session.call(Op.CREATE, Create(b"/m", b"").encode())
    items = creates(b"/m")
    target.begin()
    while True:
        session.call(Op.MULTI, pack_multi(items))
        session.call(Op.MULTI, pack_multi(deletes(items)))


def multis_at_once(target: Target) -> None:
    """The same by 8 clients at once."""
    target.begin()
    numbers = itertools.count()

    def client() -> None:
        session = Session(target)
        parent = b"/m%d" % next(numbers)
        session.call(Op.CREATE, Create(parent, b"").encode())
        items = creates(parent)
        created, deleted = pack_multi(items), pack_multi(deletes(items))
        while True:
            session.call(Op.MULTI, created)
            session.call(Op.MULTI, deleted)

    at_once(8, client)


def multi_that_fails_at_its_end(target: Target) -> None:
    """A multi of 16,000 creates whose last operation fails."""
    session = Session(target)
    session.call(Op.CREATE, Create(b"/m", b"").encode())
    record = pack_multi((*creates(b"/m")[:16_000], Check(b"/m", 7)))
    target.begin()
    while True:
        session.call(Op.MULTI, record)


def session_with_all_its_znodes(target: Target) -> None:
    """The end of a session with 102,000 ephemeral znodes."""
    session = Session(target)
    for number in range(6):
        parent = b"/e%d" % number
        session.call(Op.CREATE, Create(parent, b"").encode())
        session.call(Op.MULTI, pack_multi(creates(parent, EPHEMERAL)))
    target.begin()
    session.call(Op.CLOSE_SESSION, b"")
    threading.Event().wait()


def lists_of_children(target: Target) -> None:
    """20 clients that list 50,000 children again and again."""
    target.begin()

    def client() -> None:
        session = Session(target)
        while True:
            session.call(Op.GET_CHILDREN2, PathAndWatch(PARENT, False).encode())

    at_once(20, client)


def lists_not_read(target: Target) -> None:
    """50 clients that each ask 500 times for 50,000 children, and never read."""
    target.begin()
    sessions = [Session(target) for _ in range(50)]
    for session in sessions:
        target.answered("session")
        session.send(request(Op.GET_CHILDREN, PathAndWatch(PARENT, False).encode()) * 500)
    threading.Event().wait()


def long_watched_paths(target: Target) -> None:
    """Watches on znodes that are not there, with paths of 1 MB, each another one."""
    session = Session(target)
    target.begin()
    for number in itertools.count():
        session.call(Op.EXISTS, PathAndWatch(b"/%d" % number + b"x" * LONG, True).encode())


def long_identities(target: Target) -> None:
    """Names of 1 MB to log in with, each another one."""
    session = Session(target)
    target.begin()
    for number in itertools.count():
        session.call(Op.AUTH, AuthPacket(b"digest", b"%d" % number + b"x" * LONG + b":x").encode())


def deep_paths(target: Target) -> None:
    """Recursive watches, and requests for znodes that lie 500,000 levels deep."""
    session = Session(target)
    deep = b"/a" * (LONG // 2)
    session.call(Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
    target.begin()
    while True:
        session.call(Op.EXISTS, PathAndWatch(deep, True).encode())
        session.call(Op.ADD_WATCH, PathAndMode(deep, 1).encode())
        session.call(Op.CREATE, Create(deep, b"").encode())


def watches_set_again(target: Target) -> None:
    """setWatches with 100,000 paths, as after a lost connection."""
    session = Session(target)
    paths = [b"/%x" % number for number in range(100_000)]
    target.begin()
    while True:
        session.call(Op.SET_WATCHES, SetWatches(0, [], paths, []).encode(Op.SET_WATCHES))


def long_access_lists(target: Target) -> None:
    """A znode with 30,000 access rules, and 8 clients that ask for it."""
    session = Session(target)
    session.call(Op.CREATE, Create(b"/guarded", b"").encode())
    rules = tuple(AccessRule(1, b"digest", b"user%d:x" % number) for number in range(30_000))
    session.call(Op.SET_ACL, SetACL(b"/guarded", rules + ANYONE).encode())
    target.begin()

    def client() -> None:
        own = Session(target)
        while True:
            own.call(Op.GET_DATA, PathAndWatch(b"/guarded", False).encode())
            own.call(Op.GET_ACL, PathAndWatch(b"/guarded", False).encode())

    at_once(8, client)


def many_sessions(target: Target) -> None:
    """New sessions from 8 hosts, one after another, whose connections are closed at once."""
    target.begin()

    hosts = itertools.count(2)

    def client() -> None:
        source = f"127.0.0.{next(hosts)}"
        while True:
            Session(target, source).socket.close()
            target.answered("session")

    at_once(8, client)


def largest_values(target: Target) -> None:
    """setData of 1 MB, 8 at a time."""
    session = Session(target)
    session.call(Op.CREATE, Create(b"/large", b"").encode())
    target.begin()

    def client() -> None:
        own = Session(target)
        while True:
            own.call(Op.SET_DATA, SetData(b"/large", bytes(LONG)).encode())

    at_once(8, client)


def writes_in_halves(target: Target) -> None:
    """1,000 clients that each send most of a write of 1 MB, and never the rest."""
    half = request(Op.SET_DATA, SetData(b"/tree", bytes(LONG)).encode())[:-1_000]
    target.begin()
    sessions = []
    for _ in range(1_000):
        sessions.append(Session(target))
        sessions[-1].send(half)
        target.answered("session")
    threading.Event().wait()


def write_ahead(target: Target, write: bytes, sessions: int = 8) -> None:
    """Each session keeps 500 such writes of `/small` under way."""
    Session(target).call(Op.CREATE, Create(b"/small", b"").encode())
    target.begin()

    def client() -> None:
        own = Session(target)
        own.send(write * 500)
        while own.receive():
            own.send(write)

    at_once(sessions, client)


def small_writes(target: Target) -> None:
    """More small writes than the cluster can do: 100 sessions with 500 under way each."""
    write_ahead(target, request(Op.SET_DATA, SetData(b"/small", bytes(100)).encode()), sessions=100)


def small_multis(target: Target) -> None:
    """8 sessions with 500 multis of 50 operations under way each: few bytes, and much work for every node."""
    write_ahead(target, request(Op.MULTI, pack_multi((SetData(b"/small", b""),) * 50)))


ATTACKS = (
    nothing,
    multi_read_of_one_znode,
    multi_of_17000_creates,
    multis_at_once,
    multi_that_fails_at_its_end,
    session_with_all_its_znodes,
    lists_of_children,
    lists_not_read,
    long_watched_paths,
    long_identities,
    deep_paths,
    watches_set_again,
    long_access_lists,
    many_sessions,
    largest_values,
    writes_in_halves,
    small_writes,
    small_multis,
)

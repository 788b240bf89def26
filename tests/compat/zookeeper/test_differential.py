"""The same requests to ZooKeeper 3.8 and to our door: every frame that comes back must be the same.

Compared are error codes, records, stats, watch events and their order, and zxids counted
from the start of the run.  Left out are times, session ids and the order of children.
Needs Debian's `zookeeper` package; without it the test is skipped, and says so.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quorate.services.zookeeper.store.tree import CONTAINER
from quorate.wire.zookeeper.jute import Reader, pack_buffer
from quorate.wire.zookeeper.protocol import (
    ANYONE,
    AccessRule,
    Check,
    Create,
    Delete,
    MultiItem,
    Op,
    PathAndMode,
    PathAndWatch,
    SetACL,
    SetData,
    Stat,
    WatcherEvent,
    pack_multi,
    read_acl,
    read_multi_results,
)
from tests.support.e2e.up_command import block_of_ports
from tests.support.zookeeper.frontend_cluster import Cluster
from tests.support.zookeeper.raw_client import Raw

JAR = Path("/usr/share/java/zookeeper.jar")
SEQUENCES = 60
REQUESTS = 40

Request = tuple[int, bytes]


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The endpoint of a real ZooKeeper server."""
    java = shutil.which("java")
    if java is None or not JAR.exists():
        pytest.skip("NOT COMPARED WITH ZOOKEEPER: install Debian's package zookeeper to run this test")
    folder = tmp_path_factory.mktemp("zookeeper")
    port = block_of_ports(1)
    settings = folder / "zoo.cfg"
    settings.write_text(
        f"tickTime=2000\ndataDir={folder / 'data'}\nclientPort={port}\nclientPortAddress=127.0.0.1\n"
        "admin.enableServer=false\n4lw.commands.whitelist=*\n"
    )
    with (folder / "console.log").open("wb") as console:
        process = subprocess.Popen(
            [java, "-cp", str(JAR), "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(settings)],
            stdout=console,
            stderr=subprocess.STDOUT,
        )
    try:
        endpoint = f"127.0.0.1:{port}"
        asyncio.run(until_it_serves(endpoint, process))
        yield endpoint
    finally:
        process.terminate()
        process.wait(10)


async def until_it_serves(endpoint: str, process: subprocess.Popen[bytes]) -> None:
    async with asyncio.timeout(60):
        while True:
            assert process.poll() is None, "ZooKeeper did not start"
            try:
                raw = await Raw.dial(endpoint)
                raw.send_bytes(b"srvr")
                # Asked while it starts, it may never answer.
                if b"Mode: standalone" in await asyncio.wait_for(raw.reader.read(-1), 2):
                    return
            except OSError:
                pass
            await asyncio.sleep(0.1)


# --- requests -----------------------------------------------------------------------------------


def draw_item(chance: random.Random, top: bytes) -> MultiItem:
    path = draw_path(chance, top)
    version = chance.choice([-1, -1, -1, 0, 1, 2])
    kind = chance.randrange(5)
    if kind == 0:
        return Delete(path, version)
    if kind == 1:
        return SetData(path, chance.choice([b"", b"data", None]), version)
    if kind == 2:
        return Check(path, version)
    acl: tuple[AccessRule, ...] = chance.choice([ANYONE, ANYONE, ANYONE, ()])
    data = chance.choice([b"", b"x" * 10, None])
    if chance.random() < 0.2:
        return Create(path, data, acl, CONTAINER, Op.CREATE_CONTAINER)
    return Create(path, data, acl, chance.choice([0, 0, 0, 1, 2, 3]), chance.choice([Op.CREATE, Op.CREATE2]))


def draw_path(chance: random.Random, top: bytes) -> bytes:
    return chance.choice(
        [top + b"/a", top + b"/b", top + b"/a/c", top + b"/a/c/d", top + b"/b/e", top, top + b"/", b"bad", top + b"//x"]
    )


def draw_request(chance: random.Random, top: bytes, watches_stay: bool) -> Request:
    path = draw_path(chance, top)
    match chance.randrange(12):
        case 0 | 1 | 2 | 3 | 4:
            item = draw_item(chance, top)
            while isinstance(item, Check):
                item = draw_item(chance, top)
            return item.op, item.encode()
        case 5:
            items = tuple(draw_item(chance, top) for _ in range(chance.randrange(5)))
            # 3.8 answers create2 in a multi as if it were create; we answer as later releases do, with its stat.
            return Op.MULTI, pack_multi(tuple(item for item in items if item.op != Op.CREATE2))
        case 6 | 7 | 8:
            op = chance.choice([Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2])
            return op, PathAndWatch(path, not watches_stay and chance.random() < 0.6).encode()
        case 9:
            return Op.GET_ACL, pack_buffer(path)
        case 10:
            rules = chance.choice([ANYONE, (AccessRule(1, b"world", b"anyone"), ANYONE[0]), ()])
            return Op.SET_ACL, SetACL(path, rules, chance.choice([-1, 0, 1])).encode()
        case _ if watches_stay:
            # In 3.8 the newest watch on a path replaces one of another kind; so there is one path for each.
            mode = chance.randrange(2)
            return Op.ADD_WATCH, PathAndMode(top if mode else top + b"/a", mode).encode()
        case _:
            # 3.8 fails with MARSHALLING_ERROR while it takes a path apart that has no slash; NO_WATCHER is meant.
            path = top if path == b"bad" else path
            return (
                chance.choice([Op.CHECK_WATCHES, Op.REMOVE_WATCHES]),
                PathAndMode(path, chance.choice([1, 2, 3])).encode(),
            )


# --- answers ------------------------------------------------------------------------------------


def plain_stat(stat: Stat, base: int) -> tuple[object, ...]:
    """Without times and session, zxids counted from `base`."""
    return (
        stat.czxid - base,
        stat.mzxid - base,
        stat.pzxid - base,
        stat.version,
        stat.cversion,
        stat.aversion,
        stat.ephemeral_owner != 0,
        stat.data_length,
        stat.num_children,
    )


def plain_record(op: int, record: bytes, base: int) -> object:
    reader = Reader(record)
    read: dict[int, Callable[[], object]] = {
        Op.CREATE: lambda: reader.string("path"),
        Op.CREATE2: lambda: (reader.string("path"), plain_stat(Stat.decode(reader), base)),
        Op.CREATE_CONTAINER: lambda: (reader.string("path"), plain_stat(Stat.decode(reader), base)),
        Op.ADD_WATCH: lambda: reader.int32("err"),
        Op.SET_DATA: lambda: plain_stat(Stat.decode(reader), base),
        Op.SET_ACL: lambda: plain_stat(Stat.decode(reader), base),
        Op.EXISTS: lambda: plain_stat(Stat.decode(reader), base),
        Op.GET_DATA: lambda: (reader.buffer("data"), plain_stat(Stat.decode(reader), base)),
        Op.GET_CHILDREN: lambda: sorted(reader.strings("children")),
        Op.GET_CHILDREN2: lambda: (sorted(reader.strings("children")), plain_stat(Stat.decode(reader), base)),
        Op.GET_ACL: lambda: (read_acl(reader), plain_stat(Stat.decode(reader), base)),
        Op.MULTI: lambda: [
            (result.op, result.error, result.path, result.stat and plain_stat(result.stat, base))
            for result in read_multi_results(reader)
        ],
    }
    plain = read[op]() if op in read else None
    assert reader.left() == 0
    return plain


async def answers(raw: Raw, requests: list[Request], top: bytes) -> list[object]:
    """What comes back for each request: events first, then (xid, zxid, code, record)."""
    raw.send_create(1, top)
    _, base, code, _ = await raw.reply()
    assert code == 0
    seen: list[object] = []
    for xid, (op, record) in enumerate(requests, 2):
        raw.send(xid, op, record)
        events: list[tuple[int, bytes, int]] = []
        while True:
            got_xid, zxid, code, body = await raw.reply()
            if got_xid != -1:
                break
            event = WatcherEvent.decode(Reader(body))
            events.append((event.event_type, event.path, event.state))
        # ZooKeeper deletes the ephemerals of a session in no order.
        seen += sorted(events) if op == Op.CLOSE_SESSION else events
        seen.append((got_xid, zxid - base, code, plain_record(op, body, base) if code == 0 else body))
    return seen


def test_both_answer_alike(zookeeper: str) -> None:
    async def work() -> None:
        async with Cluster() as cluster:
            for seed in range(SEQUENCES):
                chance = random.Random(seed)
                top = b"/run-%d" % seed
                requests = [draw_request(chance, top, watches_stay=seed % 3 == 0) for _ in range(REQUESTS)]
                requests.append((Op.CLOSE_SESSION, b""))
                theirs_raw = await Raw.open(zookeeper)
                theirs = await answers(theirs_raw, requests, top)
                ours_raw = await Raw.open(cluster.endpoints[0])
                ours = await answers(ours_raw, requests, top)
                for number, (expected, found) in enumerate(zip(theirs, ours, strict=True)):
                    assert found == expected, f"seed {seed}, answer {number}; requests: {requests}"
                theirs_raw.close()
                ours_raw.close()

    asyncio.run(work())

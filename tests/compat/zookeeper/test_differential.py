"""Differential tests that send the same requests to ZooKeeper 3.8 and to Quorate, and compare every response.

The comparison covers error codes, records, stats, watch events and their order, and zxids relative to the start of the
run. It ignores timestamps, session IDs and the order of children. The test is skipped unless Debian's `zookeeper`
package is installed.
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
from quorate.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.wire.zookeeper.protocol import (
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
    Stat,
    WatcherEvent,
    pack_multi,
    read_acl,
    read_multi_results,
)
from tests.support.e2e.up_command import find_port_block
from tests.support.marks import thorough
from tests.support.zookeeper.frontend_cluster import Cluster
from tests.support.zookeeper.raw_client import RawClient

JAR = Path("/usr/share/java/zookeeper.jar")
REQUESTS_PER_SEQUENCE = 40

Request = tuple[int, bytes]


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start a real ZooKeeper server and yield its endpoint."""
    java = shutil.which("java")
    if java is None or not JAR.exists():
        pytest.skip("NOT COMPARED WITH ZOOKEEPER: install Debian's package zookeeper to run this test")
    directory = tmp_path_factory.mktemp("zookeeper")
    port = find_port_block(1)
    settings = directory / "zoo.cfg"
    settings.write_text(
        f"tickTime=2000\ndataDir={directory / 'data'}\nclientPort={port}\nclientPortAddress=127.0.0.1\n"
        "admin.enableServer=false\n4lw.commands.whitelist=*\n"
    )
    with (directory / "console.log").open("wb") as console:
        process = subprocess.Popen(
            [java, "-cp", str(JAR), "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(settings)],
            stdout=console,
            stderr=subprocess.STDOUT,
        )
    try:
        endpoint = f"127.0.0.1:{port}"
        asyncio.run(wait_until_serving(endpoint, process))
        yield endpoint
    finally:
        process.terminate()
        process.wait(10)


async def wait_until_serving(endpoint: str, process: subprocess.Popen[bytes]) -> None:
    async with asyncio.timeout(60):
        while True:
            assert process.poll() is None, "ZooKeeper did not start"
            try:
                raw = await RawClient.dial(endpoint)
                raw.send_bytes(b"srvr")
                # ZooKeeper may never respond to a command that it receives during startup.
                if b"Mode: standalone" in await asyncio.wait_for(raw.reader.read(-1), 2):
                    return
            except OSError:
                pass
            await asyncio.sleep(0.1)


# --- requests -----------------------------------------------------------------------------------


def random_item(rng: random.Random, root: bytes) -> MultiItem:
    path = random_path(rng, root)
    version = rng.choice([-1, -1, -1, 0, 1, 2])
    choice = rng.randrange(5)
    if choice == 0:
        return Delete(path, version)
    if choice == 1:
        return SetData(path, rng.choice([b"", b"data", None]), version)
    if choice == 2:
        return Check(path, version)
    acl: tuple[AclEntry, ...] = rng.choice([OPEN_ACL_UNSAFE, OPEN_ACL_UNSAFE, OPEN_ACL_UNSAFE, ()])
    data = rng.choice([b"", b"x" * 10, None])
    if rng.random() < 0.2:
        return Create(path, data, acl, CONTAINER, Op.CREATE_CONTAINER)
    return Create(path, data, acl, rng.choice([0, 0, 0, 1, 2, 3]), rng.choice([Op.CREATE, Op.CREATE2]))


def random_path(rng: random.Random, root: bytes) -> bytes:
    return rng.choice(
        [
            root + b"/a",
            root + b"/b",
            root + b"/a/c",
            root + b"/a/c/d",
            root + b"/b/e",
            root,
            root + b"/",
            b"bad",
            root + b"//x",
        ]
    )


def random_request(rng: random.Random, root: bytes, persistent_watches: bool) -> Request:
    path = random_path(rng, root)
    match rng.randrange(12):
        case 0 | 1 | 2 | 3 | 4:
            item = random_item(rng, root)
            while isinstance(item, Check):
                item = random_item(rng, root)
            return item.op, item.encode()
        case 5:
            items = tuple(random_item(rng, root) for _ in range(rng.randrange(5)))
            # In a multi, ZooKeeper 3.8 treats create2 as create. Quorate returns the stat, as later releases do.
            return Op.MULTI, pack_multi(tuple(item for item in items if item.op != Op.CREATE2))
        case 6 | 7 | 8:
            op = rng.choice([Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2])
            return op, PathAndWatch(path, not persistent_watches and rng.random() < 0.6).encode()
        case 9:
            return Op.GET_ACL, pack_buffer(path)
        case 10:
            acl = rng.choice([OPEN_ACL_UNSAFE, (AclEntry(1, b"world", b"anyone"), OPEN_ACL_UNSAFE[0]), ()])
            return Op.SET_ACL, SetACL(path, acl, rng.choice([-1, 0, 1])).encode()
        case _ if persistent_watches:
            # In ZooKeeper 3.8, a new watch replaces a watch of another mode on the same path, so each mode has its own
            # path.
            mode = rng.randrange(2)
            return Op.ADD_WATCH, PathAndMode(root if mode else root + b"/a", mode).encode()
        case _:
            # For a path without a slash, ZooKeeper 3.8 fails with MARSHALLING_ERROR instead of the intended NO_WATCHER.
            path = root if path == b"bad" else path
            return (
                rng.choice([Op.CHECK_WATCHES, Op.REMOVE_WATCHES]),
                PathAndMode(path, rng.choice([1, 2, 3])).encode(),
            )


# --- responses ----------------------------------------------------------------------------------


def normalize_stat(stat: Stat, base_zxid: int) -> tuple[object, ...]:
    """Return the stat without timestamps or the session ID, and with zxids relative to `base_zxid`."""
    return (
        stat.czxid - base_zxid,
        stat.mzxid - base_zxid,
        stat.pzxid - base_zxid,
        stat.version,
        stat.cversion,
        stat.aversion,
        stat.ephemeral_owner != 0,
        stat.data_length,
        stat.num_children,
    )


def normalize_record(op: int, record: bytes, base_zxid: int) -> object:
    reader = JuteReader(record)
    decoders: dict[int, Callable[[], object]] = {
        Op.CREATE: lambda: reader.string("path"),
        Op.CREATE2: lambda: (reader.string("path"), normalize_stat(Stat.decode(reader), base_zxid)),
        Op.CREATE_CONTAINER: lambda: (reader.string("path"), normalize_stat(Stat.decode(reader), base_zxid)),
        Op.ADD_WATCH: lambda: reader.int32("err"),
        Op.SET_DATA: lambda: normalize_stat(Stat.decode(reader), base_zxid),
        Op.SET_ACL: lambda: normalize_stat(Stat.decode(reader), base_zxid),
        Op.EXISTS: lambda: normalize_stat(Stat.decode(reader), base_zxid),
        Op.GET_DATA: lambda: (reader.buffer("data"), normalize_stat(Stat.decode(reader), base_zxid)),
        Op.GET_CHILDREN: lambda: sorted(reader.strings("children")),
        Op.GET_CHILDREN2: lambda: (sorted(reader.strings("children")), normalize_stat(Stat.decode(reader), base_zxid)),
        Op.GET_ACL: lambda: (read_acl(reader), normalize_stat(Stat.decode(reader), base_zxid)),
        Op.MULTI: lambda: [
            (result.op, result.error, result.path, result.stat and normalize_stat(result.stat, base_zxid))
            for result in read_multi_results(reader)
        ],
    }
    normalized = decoders[op]() if op in decoders else None
    assert reader.remaining() == 0
    return normalized


async def collect_responses(raw: RawClient, requests: list[Request], root: bytes) -> list[object]:
    """Send the requests and return, for each one, its watch events followed by its (xid, zxid, code, record)."""
    raw.send_create(1, root)
    _, base_zxid, code, _ = await raw.reply()
    assert code == 0
    responses: list[object] = []
    for xid, (op, record) in enumerate(requests, 2):
        raw.send(xid, op, record)
        events: list[tuple[int, bytes, int]] = []
        while True:
            reply_xid, zxid, code, body = await raw.reply()
            if reply_xid != -1:
                break
            event = WatcherEvent.decode(JuteReader(body))
            events.append((event.event_type, event.path, event.state))
        # ZooKeeper deletes a session's ephemeral znodes in an unspecified order.
        responses += sorted(events) if op == Op.CLOSE_SESSION else events
        responses.append(
            (reply_xid, zxid - base_zxid, code, normalize_record(op, body, base_zxid) if code == 0 else body)
        )
    return responses


@pytest.mark.parametrize("seeds", [range(18), *thorough(range(18, 120))])
def test_responses_match_real_zookeeper(zookeeper: str, seeds: range) -> None:
    async def work() -> None:
        async with Cluster() as cluster:
            for seed in seeds:
                rng = random.Random(seed)
                root = b"/run-%d" % seed
                requests = [
                    random_request(rng, root, persistent_watches=seed % 3 == 0) for _ in range(REQUESTS_PER_SEQUENCE)
                ]
                requests.append((Op.CLOSE_SESSION, b""))
                zookeeper_client = await RawClient.open(zookeeper)
                zookeeper_responses = await collect_responses(zookeeper_client, requests, root)
                quorate_client = await RawClient.open(cluster.endpoints[0])
                quorate_responses = await collect_responses(quorate_client, requests, root)
                for number, (expected, actual) in enumerate(zip(zookeeper_responses, quorate_responses, strict=True)):
                    assert actual == expected, f"seed {seed}, response {number}; requests: {requests}"
                zookeeper_client.close()
                quorate_client.close()

    asyncio.run(work())

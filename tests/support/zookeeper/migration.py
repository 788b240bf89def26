"""Fills a real ZooKeeper server with random data, and reads whole trees, for the tests of the import.

`python -m tests.support.zookeeper.migration` regenerates `SAMPLE_DIR`, with which the unit tests run without Java.
With the class path of ZooKeeper 3.9 and its dependencies as an argument, it regenerates `SAMPLES_3_9` instead.
"""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from quorate.net.port_reservation import PortReservation
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    AUTH_XID,
    OPEN_ACL_UNSAFE,
    PING_XID,
    AclEntry,
    AuthPacket,
    Check,
    Create,
    Delete,
    MultiItem,
    Op,
    PathAndWatch,
    SetACL,
    SetData,
    pack_multi,
)
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Process
from tests.support.zookeeper.jvm import JVM_OPTIONS
from tests.support.zookeeper.raw_client import RawClient
from tests.support.zookeeper.reference_server import JAR

SNAPPY_JAR = Path("/usr/share/java/snappy-java.jar")
SAMPLE_DIR = Path(__file__).with_name("sample_data_dir")
"""The files of a real server over two epochs, and in `expected.json` its tree and one session's password."""
SAMPLES_3_9 = {name: Path(__file__).with_name("samples_3_9") / name for name in ("digest", "no_digest")}
"""The same from ZooKeeper 3.9.5, with and without `digest.enabled`."""
OWNER_ACL = (AclEntry(31, b"auth", b""),)
TTL_MS = 10**11

Tree = dict[str, tuple[str, str]]
"""The replies to getData and getACL in hexadecimal, by path. They contain the data, the ACL and the stat."""


@contextmanager
def run_zookeeper(
    directory: Path,
    snap_count: int,
    compression: str = "",
    preallocate_kib: int = 256,
    class_path: str = f"{JAR}:{SNAPPY_JAR}",
    has_digest: bool = True,
) -> Iterator[str]:
    """Run a one-server ensemble, which starts a new epoch each time. Yield its endpoint, and end it with SIGKILL."""
    ports = PortReservation()
    port = ports.take_block(3)
    (directory / "data").mkdir(exist_ok=True)
    (directory / "data" / "myid").write_text("200")  # Session ids are then negative.
    (directory / "zoo.cfg").write_text(
        f"tickTime=2000\ninitLimit=10\nsyncLimit=5\nstandaloneEnabled=false\nadmin.enableServer=false\n"
        f"dataDir={directory / 'data'}\ndataLogDir={directory / 'log'}\n"
        f"server.200=127.0.0.1:{port + 1}:{port + 2};127.0.0.1:{port}\n"
    )
    properties = {
        "snapCount": snap_count,
        "preAllocSize": preallocate_kib,
        "forceSync": "no",
        "extendedTypesEnabled": "true",
        "snapshot.compression.method": compression,
        "digest.enabled": str(has_digest).lower(),
    }
    arguments = ["java", *JVM_OPTIONS, "-Djava.library.path=/usr/lib/x86_64-linux-gnu/jni"]
    arguments += [f"-Dzookeeper.{name}={value}" for name, value in properties.items()]
    arguments += ["-Dznode.container.checkIntervalMs=3600000", "-cp", class_path]
    arguments += ["org.apache.zookeeper.server.quorum.QuorumPeerMain", str(directory / "zoo.cfg")]
    process = Process(directory / "console.log")
    process.spawn(arguments)
    try:
        asyncio.run(_wait_until_serving(f"127.0.0.1:{port}", process))
        yield f"127.0.0.1:{port}"
    finally:
        ports.release()
        process.kill()
    # The kill can leave a new log that has at most its header of 16 bytes, and so no transaction. The import refuses
    # such a file, because an interrupted copy looks the same.
    for log_file in [*directory.glob("log/version-2/log.*")]:
        if log_file.stat().st_size <= 16:
            log_file.unlink()


async def _wait_until_serving(endpoint: str, process: Process) -> None:
    async with asyncio.timeout(scaled(60)):
        while True:
            process.assert_running()
            with suppress(OSError):
                raw = await RawClient.dial(endpoint)
                raw.send_bytes(b"srvr")
                status = await asyncio.wait_for(raw.reader.read(-1), 2)
                raw.close()
                if b"Mode: leader" in status:
                    return
            await asyncio.sleep(0.1)


class PingingClient(RawClient):
    """A client that sends a ping when a reply is late, as real clients do.

    ZooKeeper 3.8.0 can leave a request in its queue until the next one arrives (ZOOKEEPER-4537).
    """

    async def reply(self) -> tuple[int, int, int, bytes]:
        while True:
            timer = asyncio.get_running_loop().call_later(1, self.send, PING_XID, Op.PING)
            try:
                reply = await super().reply()
            finally:
                timer.cancel()
            if reply[0] != PING_XID:
                return reply


async def open_as_owner(endpoint: str) -> RawClient:
    """Open a session with the identity to which every ACL of the workload grants all permissions."""
    raw = await PingingClient.open(endpoint, 40_000)
    assert await raw.call(AUTH_XID, Op.AUTH, AuthPacket(b"digest", b"ann:secret").encode()) == (0, b"")
    return raw


def _random_path(rng: random.Random) -> bytes:
    return "".join(f"/{rng.choice('abé')}" for _ in range(rng.randint(1, 3))).encode()


def _random_acl(rng: random.Random) -> tuple[AclEntry, ...]:
    # An ACL that has never been used before can be missing from the table of a fuzzy snapshot.
    unique = AclEntry(rng.randint(1, 31), b"ip", b"10.0.%d.0/24" % rng.randrange(256))
    return rng.choice([OPEN_ACL_UNSAFE, OWNER_ACL, (unique, *OWNER_ACL)])


def _random_item(rng: random.Random) -> MultiItem:
    path, data = _random_path(rng), rng.choice([None, b"", rng.randbytes(rng.randrange(20))])
    if rng.random() < 0.1:
        return Create(path, data, _random_acl(rng), 4, Op.CREATE_CONTAINER)
    flags = rng.choice([0, 0, 0, 0, 1, 2, 3] if path.count(b"/") > 1 else [0, 0, 0, 3])
    create = Create(path, data, _random_acl(rng), flags, rng.choice([Op.CREATE, Op.CREATE2]))
    items: list[MultiItem] = [create, create, Delete(path, -1), SetData(path, data), Check(path, rng.choice([-1, 0]))]
    return rng.choice(items)


def _random_request(rng: random.Random) -> tuple[int, bytes]:
    item, choice = _random_item(rng), rng.random()
    if choice < 0.1:
        return Op.SET_ACL, SetACL(_random_path(rng), _random_acl(rng), -1).encode()
    if choice < 0.15:
        create = Create(_random_path(rng), b"ttl", _random_acl(rng), rng.choice([5, 6]))
        return Op.CREATE_TTL, create.encode() + TTL_MS.to_bytes(8, "big")
    if choice < 0.3 or isinstance(item, Check):
        return Op.MULTI, pack_multi((item, *(_random_item(rng) for _ in range(rng.randrange(3)))))
    return item.op, item.encode()


async def write_randomly(endpoint: str, rng: random.Random, batches: int, batch_size: int) -> RawClient:
    """Send pipelined writes in changing sessions. Return the last session, without waiting for its last batch."""
    raw = await open_as_owner(endpoint)
    for batch in range(batches):
        for xid in range(1, batch_size + 1):
            raw.send(xid, *_random_request(rng))
        if batch == batches - 1:
            break
        for _ in range(batch_size):
            await raw.reply()
        if rng.random() < 0.3:
            if rng.random() < 0.7:
                await raw.call(1, Op.CLOSE_SESSION)
            raw.close()
            raw = await open_as_owner(endpoint)
    await raw.writer.drain()
    return raw


async def create_fixed_znodes(endpoint: str) -> RawClient:
    """Create a quota and one znode of each special kind, and return the session that owns `/fixed/ephemeral`."""
    raw = await open_as_owner(endpoint)
    for op, record in [
        (Op.CREATE, Create(b"/fixed", b"").encode()),
        (Op.CREATE, Create(b"/zookeeper/quota/fixed", b"").encode()),
        (
            Op.CREATE,
            Create(b"/zookeeper/quota/fixed/zookeeper_limits", b"count=-1,bytes=-1=;countHardLimit=7").encode(),
        ),
        (Op.CREATE, Create(b"/zookeeper/quota/fixed/zookeeper_stats", b"count=0,bytes=0").encode()),
        (Op.CREATE, Create(b"/fixed/secret", b"keyring", OWNER_ACL).encode()),
        (Op.CREATE, Create(b"/fixed/ephemeral", b"", flags=1).encode()),
        (Op.CREATE_CONTAINER, Create(b"/fixed/container", b"", flags=4).encode()),
        (Op.CREATE_TTL, Create(b"/fixed/ttl", b"", flags=5).encode() + TTL_MS.to_bytes(8, "big")),
        (Op.SET_DATA, SetData(b"/", b"root").encode()),
    ]:
        assert (await raw.call(1, op, record))[0] == 0, record
    return raw


async def read_tree(endpoint: str) -> Tree:
    """Read every znode of a server except `/zookeeper/config`, which an import does not keep."""
    raw, tree, paths = await open_as_owner(endpoint), {}, [b"/"]
    while paths:
        batch, paths = paths[:200], paths[200:]
        for path in batch:
            raw.send_get(1, path)
            raw.send(2, Op.GET_ACL, pack_buffer(path))
            raw.send(3, Op.GET_CHILDREN, PathAndWatch(path, False).encode())
        for path in batch:
            data, acl, children = [await raw.reply() for _ in range(3)]
            assert data[2] == acl[2] == children[2] == 0, path
            tree[path.decode()] = (data[3].hex(), acl[3].hex())
            paths += [path.rstrip(b"/") + b"/" + name for name in JuteReader(children[3]).strings("children")]
    raw.close()
    del tree["/zookeeper/config"]
    return tree


def tree_of(store: ZooKeeperStore) -> Tree:
    """Return what `read_tree` would read from a server with this store."""
    tree, stack = {}, [(b"", store.tree.root)]
    while stack:
        path, node = stack.pop()
        tree[path.decode() or "/"] = ((node.data_buffer + node.stat).hex(), (node.acl + node.stat).hex())
        stack += [(path + b"/" + name, child) for name, child in node.children.items()]
    del tree["/zookeeper/config"]
    return tree


def _generate_sample(target: Path, batches: int, **options: Any) -> None:
    async def write(endpoint: str, seed: int) -> None:
        raw = await write_randomly(endpoint, random.Random(seed), batches, 10)
        for _ in range(10):
            await raw.reply()

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with run_zookeeper(directory, 100, preallocate_kib=1, **options) as endpoint:
            asyncio.run(write(endpoint, 1))
        with run_zookeeper(directory, 100, preallocate_kib=1, **options) as endpoint:
            owner = asyncio.run(create_fixed_znodes(endpoint))
            asyncio.run(write(endpoint, 2))
            expected = {"session": owner.session, "password": owner.password.hex()}
            expected["tree"] = asyncio.run(read_tree(endpoint))
        shutil.rmtree(target, ignore_errors=True)
        for part in ("data", "log"):
            shutil.copytree(directory / part / "version-2", target / "version-2", dirs_exist_ok=True)
        (target / "expected.json").write_text(json.dumps(expected, sort_keys=True) + "\n")


if __name__ == "__main__":
    if len(sys.argv) == 1:
        _generate_sample(SAMPLE_DIR, 8)
    else:
        for sample, path in SAMPLES_3_9.items():
            _generate_sample(path, 3, class_path=sys.argv[1], has_digest=sample == "digest")

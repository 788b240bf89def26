"""Differential tests that send the same requests to ZooKeeper 3.8 and to Quorate, and compare every response.

Each sequence of requests is spread over several connections with different identities. The comparison covers error
codes, records, stats, each connection's watch events and their order, and zxids relative to the start of the sequence.
It ignores timestamps, the order of children and the order of a connection's identities. The test is skipped unless
Debian's `zookeeper` package is installed. With `pytest -s`, it prints how often each operation had each result.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
from kazoo.security import make_digest_acl_credential

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    AUTH_XID,
    MULTI_END,
    MULTI_HEADER,
    NOTIFICATION_XID,
    PING_XID,
    AuthPacket,
    Check,
    ConnectRequest,
    Create,
    Delete,
    Op,
    PathAndMode,
    PathAndWatch,
    SetData,
    WatcherEvent,
    read_acl,
    read_stat,
)
from quorate.services.zookeeper.auth.authenticator import AuthPolicy
from quorate.services.zookeeper.config import ZooKeeperConfig
from tests.support.deadlines import scaled
from tests.support.marks import soak
from tests.support.zookeeper.frontend_cluster import FakeEnsemble
from tests.support.zookeeper.raw_client import RawClient, sasl_response
from tests.support.zookeeper.reference_server import (
    SASL_PASSWORD,
    SASL_USER,
    SUPER_CREDENTIALS,
    SUPER_DIGEST,
    reference_servers,
)

REQUESTS_PER_SEQUENCE = 120


class Client(NamedTuple):
    """The source address and the credentials of a connection."""

    address: str = "127.0.0.1"
    digest: bytes | None = None
    uses_sasl: bool = False


ALICE, BOB = b"alice:alice-password", b"bob:bob-password"
CLIENTS = (
    Client(digest=SUPER_CREDENTIALS.encode()),
    Client(),
    Client(address="127.0.0.2"),
    Client(digest=ALICE),
    Client(digest=BOB),
    Client(uses_sasl=True),
)
SUPERUSER = 0


class Request(NamedTuple):
    client: int
    op: Op
    record: bytes = b""


@pytest.fixture(scope="module")
def zookeeper(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start a real ZooKeeper server and yield its endpoint."""
    with reference_servers(tmp_path_factory.mktemp("zookeeper")) as [endpoint]:
        yield endpoint


# --- requests -----------------------------------------------------------------------------------

VALID_IDS = [
    (b"world", b"anyone"),
    (b"world", b"anyone"),
    (b"auth", b""),
    (b"auth", b"ignored"),
    (b"digest", make_digest_acl_credential("alice", "alice-password").encode()),
    (b"digest", make_digest_acl_credential("alice", "another-password").encode()),
    (b"digest", make_digest_acl_credential("bob", "bob-password").encode()),
    (b"ip", b"127.0.0.2"),
    (b"ip", b"127.0.0.0/31"),
    (b"ip", b"127.9.9.9/8"),
    (b"ip", b"10.0.0.0/8"),
    (b"sasl", SASL_USER.encode()),
    (b"sasl", b"dave"),
    (b"x509", b"CN=alice"),
]
UNUSUAL_IDS = [
    *((b"world", name) for name in (b"someone", b"")),
    *((b"digest", name) for name in (b"alice", b"alice:", b":hash", b"a:b:c", b"a:b:", b"")),
    *((b"ip", name) for name in (b"localhost", b"127.0.0.256", b"127.0.0", b"127.0.0.1/33", b"0.0.0.0/0")),
    *((b"ip", name) for name in (b"127.000.000.002", b"+127.0.-0.1/+32", b"127.0.0.1/ 8", b"127.0.0.1.")),
    *((b"sasl", name) for name in (b"carol/host@REALM", b"a@b@c", b"super")),
    *((b"x509", name) for name in (b"alice", b"CN=alice, O=example")),
    *((scheme, b"") for scheme in (b"super", b"unknown", b"")),
]
"""Mostly invalid. IPv6 addresses are left out, because Quorate accepts them and ZooKeeper 3.8 does not."""
DATA = (None, b"", b"data", b"x" * 10, b"x" * 25)
EPHEMERAL, SEQUENTIAL, CONTAINER, TTL, SEQUENTIAL_TTL = 1, 2, 4, 5, 6
MAX_TTL_MS = (1 << 40) - 1


class RequestGenerator:
    """Generates one sequence of requests for the znodes below `root`. Most requests are valid."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.root = b"/run-%d" % seed
        self.open_acl_share = self.rng.choice([0.2, 0.5, 0.9])
        self.quota = b"/zookeeper/quota" + self.root if seed % 3 == 1 else None
        # In ZooKeeper 3.8, a new watch replaces a connection's watch of another mode on the same path, so a connection
        # uses either persistent or one-time watches.
        clients = self.rng.sample(range(len(CLIENTS)), len(CLIENTS))
        self.has_one_watcher = seed % 6 == 5
        self.persistent_watchers = [] if self.has_one_watcher else clients[:3]
        self.one_time_watchers = clients[:1] if self.has_one_watcher else clients[3:]

    def sequence(self) -> list[Request]:
        requests = [Request(SUPERUSER, Op.CREATE, Create(self.root, b"").encode())]
        if self.quota is not None:
            znodes = {b"": b"", b"/zookeeper_limits": self.limits(), b"/zookeeper_stats": b"count=0,bytes=0"}
            requests += [Request(SUPERUSER, Op.CREATE, Create(self.quota + n, d).encode()) for n, d in znodes.items()]
        for _ in range(REQUESTS_PER_SEQUENCE):
            client = self.rng.randrange(len(CLIENTS))
            requests.append(Request(client, *self.request(client)))
        # A ping collects the events that a connection has received since its last request.
        remaining = self.rng.sample(range(len(CLIENTS)), len(CLIENTS))
        while remaining:
            requests += [Request(client, Op.PING) for client in remaining]
            requests.append(Request(remaining.pop(), Op.CLOSE_SESSION))
        return requests

    def request(self, client: int) -> tuple[Op, bytes]:
        rng, path = self.rng, self.path()
        match rng.randrange(24):
            case 0 | 1 | 2 | 3 | 4 | 5 | 6 | 7:
                return self.write(in_multi=False)
            case 8 | 9:
                return Op.MULTI, pack_multi([self.write(in_multi=True) for _ in range(rng.randrange(4))])
            case 10 | 11 | 12 | 13:
                op = rng.choice([Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2])
                return op, PathAndWatch(path, client in self.one_time_watchers and rng.random() < 0.8).encode()
            case 14:
                ops = rng.choices([Op.GET_DATA, Op.GET_CHILDREN], k=rng.randrange(4))
                # Both servers must ignore the watch flag.
                return Op.MULTI_READ, pack_multi([(op, PathAndWatch(self.path(), True).encode()) for op in ops])
            case 15 | 16:
                return Op.GET_ACL, pack_buffer(path)
            case 17 | 18:
                return Op.SET_ACL, pack_buffer(path) + self.acl() + struct.pack(">i", self.version())
            case 19:
                return rng.choice([Op.GET_ALL_CHILDREN_NUMBER] * 3 + [Op.GET_EPHEMERALS]), pack_buffer(path)
            case 20 if rng.random() < 0.3:
                return Op.AUTH, AuthPacket(*rng.choice([(b"digest", ALICE), (b"digest", BOB), (b"ip", b"")])).encode()
            case 20:
                return Op.WHO_AM_I, b""
            case 21 if self.quota is not None:
                if rng.random() < 0.3:
                    return Op.SET_DATA, SetData(self.quota + b"/zookeeper_limits", self.limits()).encode()
                return Op.GET_DATA, PathAndWatch(self.quota + b"/zookeeper_stats", False).encode()
            case _ if client in self.persistent_watchers:
                # Each mode has its own path, so that one watch does not replace the other.
                mode = rng.randrange(2)
                return Op.ADD_WATCH, PathAndMode(self.root if mode else self.root + b"/a", mode).encode()
            case _:
                # For a path without a slash, ZooKeeper 3.8 fails with MARSHALLING_ERROR instead of NO_WATCHER.
                record = PathAndMode(self.root if path == b"bad" else path, rng.choice([1, 2, 3])).encode()
                # ZooKeeper 3.8's checkWatches also finds the watches of other connections.
                can_check = self.has_one_watcher and client in self.one_time_watchers
                return Op.CHECK_WATCHES if can_check and rng.random() < 0.7 else Op.REMOVE_WATCHES, record

    def write(self, in_multi: bool) -> tuple[Op, bytes]:
        rng, path = self.rng, self.path()
        match rng.randrange(7):
            case 0 if path != self.root:
                return Op.DELETE, Delete(path, self.version()).encode()
            case 0 | 1 | 2:
                return Op.SET_DATA, SetData(path, rng.choice(DATA), self.version()).encode()
            case 3 if in_multi:
                return Op.CHECK, Check(path, self.version()).encode()
        # A sequential sibling of the root would get a number that depends on the earlier sequences.
        path = path + b"/" if path == self.root else path
        record = pack_buffer(path) + pack_buffer(rng.choice(DATA)) + self.acl()
        match rng.randrange(7):
            case 0:
                return Op.CREATE_CONTAINER, record + struct.pack(">i", CONTAINER)
            case 1:
                ttl_ms = rng.choice([3_600_000, 3_600_000, 3_600_000, MAX_TTL_MS, MAX_TTL_MS + 1, 0, -1])
                return Op.CREATE_TTL, record + struct.pack(">iq", rng.choice([TTL, TTL, SEQUENTIAL_TTL]), ttl_ms)
        # In a multi, ZooKeeper 3.8 treats create2 as create. Quorate returns the stat, as later releases do.
        op = Op.CREATE if in_multi else rng.choice([Op.CREATE, Op.CREATE2])
        return op, record + struct.pack(">i", rng.choice([0, 0, 0, 0, EPHEMERAL, SEQUENTIAL, EPHEMERAL | SEQUENTIAL]))

    def path(self) -> bytes:
        if self.rng.random() < 0.08:
            return self.rng.choice([self.root + b"/", self.root + b"//x", b"bad"])
        return self.root + self.rng.choice([b"", b"/a", b"/a", b"/a", b"/b", b"/b", b"/a/c", b"/a/c/d", b"/b/e"])

    def version(self) -> int:
        return self.rng.choice([-1, -1, -1, -1, 0, 1, 2])

    def acl(self) -> bytes:
        rng = self.rng
        entries: list[tuple[int, bytes, bytes | None]] = [(31, *VALID_IDS[0])]
        if rng.random() > self.open_acl_share:
            entries = [
                (rng.choice([31, 1, rng.randrange(32)]), *rng.choice(VALID_IDS if rng.random() < 0.93 else UNUSUAL_IDS))
                for _ in range(rng.choice([0, 1, 1, 2, 2, 3, 3, 3, 4, 5]))
            ]
            # kazoo sends a null id. In a later entry, it can cause a NullPointerException in ZooKeeper.
            if entries and entries[0][1] == b"auth" and rng.random() < 0.5:
                entries[0] = (entries[0][0], b"auth", None)
        packed = [struct.pack(">i", bits) + pack_buffer(scheme) + pack_buffer(name) for bits, scheme, name in entries]
        return struct.pack(">i", len(packed)) + b"".join(packed)

    def limits(self) -> bytes:
        """Return soft and hard limits in the format that `setquota` writes."""
        counts, sizes = self.rng.choices([-1, 2, 4], k=2), self.rng.choices([-1, 20, 50], k=2)
        return b"count=%d,bytes=%d=;byteHardLimit=%d;countHardLimit=%d" % (counts[0], sizes[0], sizes[1], counts[1])


def pack_multi(items: list[tuple[Op, bytes]]) -> bytes:
    return b"".join(MULTI_HEADER.pack(op, False, -1) + record for op, record in items) + MULTI_END


# --- responses ----------------------------------------------------------------------------------


class Response(NamedTuple):
    """A normalized response, and the watch events that preceded it on its connection."""

    events: list[WatcherEvent]
    zxid: int
    code: int
    record: Any


class Normalizer:
    """Decodes records, and replaces the values that differ between servers."""

    def __init__(self, base_zxid: int, sessions: list[int]) -> None:
        self.base_zxid = base_zxid
        self.sessions = sessions

    def stat(self, reader: JuteReader) -> tuple[object, ...]:
        stat = read_stat(reader)
        zxids = [zxid - self.base_zxid for zxid in (stat.czxid, stat.mzxid, stat.pzxid)]
        owner = stat.ephemeral_owner
        client = f"client {self.sessions.index(owner)}" if owner in self.sessions else owner
        return (*zxids, stat.version, stat.cversion, stat.aversion, client, stat.data_length, stat.num_children)

    def acl(self, reader: JuteReader) -> list[object]:
        # ZooKeeper expands an `auth` entry to the connection's identities in the order of a hash table.
        groups = itertools.groupby(read_acl(reader), lambda entry: entry.permissions)
        return [(bits, sorted((entry.scheme, entry.identity) for entry in entries)) for bits, entries in groups]

    def multi(self, reader: JuteReader) -> list[tuple[int, int, object]]:
        results: list[tuple[int, int, object]] = []
        while True:
            op, done, code = reader.int32("type"), reader.boolean("done"), reader.int32("err")
            if done:
                return results
            results.append((op, code, self.record(op, reader)))

    def record(self, op: int, reader: JuteReader) -> object:
        def created() -> object:
            return reader.string("path"), self.stat(reader)

        def identities() -> object:
            return sorted((reader.string("scheme"), reader.string("user")) for _ in range(reader.int32("count")))

        decoders: dict[int, Callable[[], object]] = {
            Op.ERROR: lambda: reader.int32("err"),
            Op.CREATE: lambda: reader.string("path"),
            Op.CREATE2: created,
            Op.CREATE_CONTAINER: created,
            Op.CREATE_TTL: created,
            Op.ADD_WATCH: lambda: reader.int32("err"),
            Op.SET_DATA: lambda: self.stat(reader),
            Op.SET_ACL: lambda: self.stat(reader),
            Op.EXISTS: lambda: self.stat(reader),
            Op.GET_DATA: lambda: (reader.buffer("data"), self.stat(reader)),
            Op.GET_CHILDREN: lambda: sorted(reader.strings("children")),
            Op.GET_CHILDREN2: lambda: (sorted(reader.strings("children")), self.stat(reader)),
            Op.GET_EPHEMERALS: lambda: sorted(reader.strings("ephemerals")),
            Op.GET_ALL_CHILDREN_NUMBER: lambda: reader.int32("totalNumber"),
            Op.GET_ACL: lambda: (self.acl(reader), self.stat(reader)),
            Op.WHO_AM_I: identities,
            Op.MULTI: lambda: self.multi(reader),
            Op.MULTI_READ: lambda: self.multi(reader),
        }
        return decoders[op]() if op in decoders else None


async def connect(endpoint: str, client: Client) -> RawClient:
    host, port = endpoint.split(":")
    raw = RawClient(*await asyncio.open_connection(host, int(port), local_addr=(client.address, 0)))
    await raw.handshake(ConnectRequest(0, 40_000, 0, bytes(16)))
    if client.digest is not None:
        assert await raw.call(AUTH_XID, Op.AUTH, AuthPacket(b"digest", client.digest).encode()) == (0, b"")
    if client.uses_sasl:
        code, _ = await raw.call(2, Op.SASL, await sasl_response(raw, SASL_USER, SASL_PASSWORD))
        assert code == 0
    return raw


async def collect_responses(endpoint: str, requests: list[Request]) -> list[Response]:
    """Connect all clients, and send the requests one at a time."""
    connections = [await connect(endpoint, client) for client in CLIENTS]
    normalizer = None
    responses = []
    is_after_close = False
    for number, (client, op, record) in enumerate(requests, 10):
        raw = connections[client]
        xid = {Op.AUTH: AUTH_XID, Op.PING: PING_XID}.get(op, number)
        raw.send(xid, op, record)
        events = []
        while (reply := await raw.reply())[0] == NOTIFICATION_XID:
            events.append(WatcherEvent.decode(JuteReader(reply[3])))
        reply_xid, zxid, code, body = reply
        assert reply_xid == xid
        # ZooKeeper deletes a session's ephemeral znodes in an unspecified order.
        is_after_close |= op == Op.CLOSE_SESSION
        if is_after_close:
            events.sort(key=WatcherEvent.encode)
        normalizer = normalizer or Normalizer(zxid, [connection.session for connection in connections])
        reader = JuteReader(body)
        decoded = normalizer.record(op, reader) if code == 0 else None
        assert reader.remaining() == 0
        responses.append(Response(events, zxid if op == Op.AUTH else zxid - normalizer.base_zxid, code, decoded))
    for raw in connections:
        raw.close()
    return responses


@pytest.mark.timeout(scaled(900))
@pytest.mark.parametrize("seeds", [range(30), *soak(range(30, 150))])
def test_responses_match_real_zookeeper(zookeeper: str, seeds: range) -> None:
    policy = AuthPolicy(ZooKeeperConfig(super_digest=SUPER_DIGEST), {SASL_USER: SASL_PASSWORD}.get, random.Random(0))
    results: Counter[tuple[str, str]] = Counter()

    async def compare(seed: int) -> None:
        requests = RequestGenerator(seed).sequence()
        expected = await collect_responses(zookeeper, requests)
        async with FakeEnsemble() as cluster:
            cluster.nodes[1].frontend.context.auth_policy = policy
            actual = await collect_responses(cluster.endpoints[0], requests)
        for number, request in enumerate(requests):
            history = zip(requests[: number + 1], expected, strict=False)
            assert actual[number] == expected[number], f"seed {seed}:\n" + "\n".join(map(str, history))
            results[request.op.name, ErrorCode(expected[number].code).name] += 1
            results["WATCH", "EVENT"] += len(expected[number].events)

    for seed in seeds:
        asyncio.run(compare(seed))
    for (op, result), count in sorted(results.items()):
        print(f"{op:<24} {result:<28} {count:>6}")
    assert {"OK", "NO_AUTH", "INVALID_ACL", "QUOTA_EXCEEDED"} <= {result for _, result in results}

"""A frame-level ZooKeeper client, which can send requests that a well-behaved client would not."""

from __future__ import annotations

import asyncio
import hashlib
import re
import struct

from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    PING_XID,
    REPLY_HEADER,
    REQUEST_HEADER,
    ConnectRequest,
    ConnectResponse,
    Create,
    Op,
    PathAndWatch,
    SetData,
    WatcherEvent,
)
from tests.support.deadlines import scaled


class RawClient:
    """A single ZooKeeper connection that returns replies as (xid, zxid, error code, record)."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.session = 0
        self.password = b""
        self.timeout_ms = 0
        self.event_zxid = 0
        """The zxid of the last event that `event` returned."""
        self._corked: list[bytes] | None = None

    @classmethod
    async def dial(cls, endpoint: str) -> RawClient:
        host, port = endpoint.split(":")
        return cls(*await asyncio.open_connection(host, int(port)))

    @classmethod
    async def open(
        cls,
        endpoint: str,
        timeout_ms: int = 10_000,
        session: int = 0,
        password: bytes = bytes(16),
        seen_zxid: int = 0,
    ) -> RawClient:
        raw = await cls.dial(endpoint)
        await raw.handshake(ConnectRequest(seen_zxid, timeout_ms, session, password))
        return raw

    async def handshake(self, request: ConnectRequest) -> ConnectResponse:
        self.send_frame(request.encode())
        response = ConnectResponse.decode(JuteReader(await self.frame()))
        self.session, self.password, self.timeout_ms = response.session_id, response.password, response.timeout_ms
        return response

    def send_bytes(self, data: bytes) -> None:
        if self._corked is None:
            self.writer.write(data)
        else:
            self._corked.append(data)

    def cork(self) -> None:
        """Buffer outgoing data until `uncork` is called, so that it is sent in a single write."""
        self._corked = []

    def uncork(self) -> None:
        data, self._corked = b"".join(self._corked or []), None
        self.writer.write(data)

    def send_frame(self, frame: bytes) -> None:
        self.send_bytes(struct.pack(">i", len(frame)) + frame)

    def send(self, xid: int, op: int, record: bytes = b"") -> None:
        self.send_frame(REQUEST_HEADER.pack(xid, op) + record)

    def send_create(self, xid: int, path: bytes, data: bytes = b"", flags: int = 0) -> None:
        self.send(xid, Op.CREATE, Create(path, data, flags=flags).encode())

    def send_set(self, xid: int, path: bytes, data: bytes) -> None:
        self.send(xid, Op.SET_DATA, SetData(path, data).encode())

    def send_get(self, xid: int, path: bytes, watch: bool = False) -> None:
        self.send(xid, Op.GET_DATA, PathAndWatch(path, watch).encode())

    async def frame(self) -> bytes:
        """Read the next frame. Raises `IncompleteReadError` if the connection is closed."""
        async with asyncio.timeout(scaled(60)):
            size = struct.unpack(">i", await self.reader.readexactly(4))[0]
            return await self.reader.readexactly(size)

    async def reply(self) -> tuple[int, int, int, bytes]:
        frame = await self.frame()
        xid, zxid, code = REPLY_HEADER.unpack_from(frame)
        return xid, zxid, code, frame[REPLY_HEADER.size :]

    async def call(self, xid: int, op: int, record: bytes = b"") -> tuple[int, bytes]:
        """Send a request and return the (error code, record) of its reply, which must be the next frame."""
        self.send(xid, op, record)
        reply_xid, _, code, body = await self.reply()
        assert reply_xid == xid
        return code, body

    async def event(self) -> tuple[int, bytes]:
        """Read the next frame, which must be a watch event, and return its (event type, path)."""
        xid, self.event_zxid, code, body = await self.reply()
        assert (xid, code) == (-1, 0)
        event = WatcherEvent.decode(JuteReader(body))
        return event.event_type, event.path

    async def event_or_code(self) -> tuple[int, bytes] | int:
        """Read the next frame, and return (event type, path) for a watch event or the error code for a reply."""
        xid, _, code, body = await self.reply()
        if xid != -1:
            return code
        event = WatcherEvent.decode(JuteReader(body))
        return event.event_type, event.path

    async def is_closed(self, within_seconds: float = 5) -> bool:
        """Return whether the server closes the connection within the timeout. Unread data is discarded."""
        try:
            async with asyncio.timeout(within_seconds):
                while await self.reader.read(1 << 16):
                    pass
        except ConnectionResetError:
            return True
        except TimeoutError:
            return False
        return True

    async def is_silent(self, seconds: float = 0.3) -> bool:
        """Return whether no data arrives for `seconds`. On the simulated loop, this is simulated time."""
        try:
            async with asyncio.timeout(seconds):
                await self.reader.readexactly(1)
        except TimeoutError:
            return True
        return False

    def close(self) -> None:
        self.writer.close()


def data_of(record: bytes) -> bytes | None:
    """Return the data field of a getData reply."""
    return JuteReader(record).buffer("data")


async def sasl_response(raw: RawClient, user: str = "bob", password: str = "bob-password", **changes: str) -> bytes:
    """Request a DIGEST-MD5 challenge, and return a response record whose proof is consistent with `changes`."""
    challenge = (await raw.call(1, Op.SASL, pack_buffer(b"")))[1][4:].decode()
    fields = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
    fields |= {"username": user, "cnonce": "a,b", "nc": "00000001", "qop": "auth", "uri": "zookeeper/zk-sasl-md5"}
    fields |= changes
    a1 = hashlib.md5(f"{user}:{fields['realm']}:{password}".encode()).digest()
    a1 += "".join(f":{fields[name]}" for name in ("nonce", "cnonce", "authzid") if name in fields).encode()
    fields["digest-uri"] = fields.pop("uri")
    a2 = f"AUTHENTICATE:{fields['digest-uri']}".encode()
    middle = [fields[name] for name in ("nonce", "nc", "cnonce", "qop")]
    proof = ":".join([hashlib.md5(a1).hexdigest(), *middle, hashlib.md5(a2).hexdigest()])
    fields["response"] = hashlib.md5(proof.encode()).hexdigest()
    return pack_buffer(",".join(f'{name}="{value}"' for name, value in fields.items()).encode())


async def send_command(endpoint: str, command: bytes) -> str:
    raw = await RawClient.dial(endpoint)
    raw.send_bytes(command)
    async with asyncio.timeout(scaled(5)):
        return (await raw.reader.read(-1)).decode()


async def pass_time(raw: RawClient, seconds: float) -> None:
    """Sleep for `seconds` while sending pings to keep the session alive."""
    for _ in range(int(seconds)):
        await asyncio.sleep(1)
        await raw.call(PING_XID, Op.PING)

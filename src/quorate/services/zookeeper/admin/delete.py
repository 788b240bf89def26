"""Deletes a znode or closes a session for an operator, through an in-process connection to the frontend."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, cast

from quorate.runtime.framing import FrameDecoder
from quorate.services.common.browse import HOLDER_CHANGED
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.store.store import Store
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import pack_buffer
from quorate.wire.zookeeper.protocol import PASSWORD_BYTES, ConnectRequest, Op

TIMEOUT_S: Final = 10.0
SESSION_TIMEOUT_MS: Final = 10_000
_ANY_VERSION: Final = (-1).to_bytes(4, "big", signed=True)


class _LoopbackTransport:
    """An in-memory transport through which an operator's request reaches this node's ZooKeeper frontend."""

    def __init__(self) -> None:
        self._decoder = FrameDecoder()
        self._frames: deque[bytes] = deque()
        self._readable = asyncio.Event()
        self._is_closed = False

    async def read_frame(self) -> bytes:
        """Return the next frame without its length prefix, or empty bytes if the frontend closed the connection."""
        while not self._frames and not self._is_closed:
            self._readable.clear()
            await self._readable.wait()
        return self._frames.popleft() if self._frames else b""

    # --- the part of asyncio.Transport that connections use ----------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("console", 0) if name == "peername" else default

    def write(self, data: bytes) -> None:
        self._frames += self._decoder.feed(data)
        self._readable.set()

    def writelines(self, parts: list[bytes]) -> None:
        self.write(b"".join(parts))

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self._is_closed = True
        self._readable.set()

    abort = close


async def delete(create_connection: Callable[[], Connection], path: bytes) -> str | None:
    """Delete a znode in a temporary session. Return `None` on success, otherwise the reason."""
    transport, connection = _LoopbackTransport(), create_connection()
    connection.connection_made(cast(asyncio.Transport, transport))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            connection.data_received(
                pack_buffer(ConnectRequest(0, SESSION_TIMEOUT_MS, 0, bytes(PASSWORD_BYTES)).encode())
            )
            if not await transport.read_frame():
                return "no leader is accepting writes; try again"
            request = _request_header(1, Op.DELETE) + pack_buffer(path) + _ANY_VERSION
            connection.data_received(pack_buffer(request) + pack_buffer(_request_header(2, Op.CLOSE_SESSION)))
            reply = await transport.read_frame()
            await transport.read_frame()
            if len(reply) < 16:
                return "the leader was lost, so the znode may or may not have been deleted"
            code = ErrorCode(int.from_bytes(reply[12:16], "big", signed=True))
            return None if code is ErrorCode.OK else code.name.lower().replace("_", " ")
    except TimeoutError:
        return "the request timed out; the znode may still be deleted"
    finally:
        connection.connection_lost(None)


async def close_session(
    create_connection: Callable[[], Connection], store: Store, session_id: int, is_holder: Callable[[], bool]
) -> str | None:
    """Take over a lock holder's session and close it.  Its client is told that the session has expired.

    Args:
        create_connection: Returns a new connection to this node's frontend.
        store: This node's store.
        session_id: The session to close.
        is_holder: Returns whether the session still holds the lock.

    Returns:
        None on success, otherwise the reason.
    """
    session = store.sessions.get(session_id)
    if session is None or not is_holder():
        return HOLDER_CHANGED
    transport, connection = _LoopbackTransport(), create_connection()
    connection.connection_made(cast(asyncio.Transport, transport))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            connect = ConnectRequest(0, session.timeout_ms, session_id, session.password)
            connection.data_received(pack_buffer(connect.encode()))
            if not await transport.read_frame():
                return "the cluster has no leader; try again"
            # The takeover went through the log, so this node is up to date and the client can no longer write.
            if not is_holder():
                return HOLDER_CHANGED
            connection.data_received(pack_buffer(_request_header(1, Op.CLOSE_SESSION)))
            await transport.read_frame()
            return "the session may still be open: check the lock, and try again" if is_holder() else None
    except TimeoutError:
        return "the request timed out; the lock may still be released"
    finally:
        connection.connection_lost(None)


def _request_header(xid: int, op: Op) -> bytes:
    return xid.to_bytes(4, "big") + int(op).to_bytes(4, "big", signed=True)

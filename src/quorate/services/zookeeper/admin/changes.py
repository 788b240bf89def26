"""Changes a znode or closes a session for an operator, through an in-process connection to the frontend."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias, cast

from quorate.common.runtime.framing import FrameDecoder
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    PASSWORD_BYTES,
    REPLY_HEADER,
    ConnectRequest,
    Create,
    Delete,
    Op,
    SetDataIfZxid,
    read_acl,
    read_stat,
)
from quorate.services.common.browse import HOLDER_CHANGED, KEY_CHANGED, KEY_EXISTS, ChangeInDoubt
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.znode import is_valid_path

TIMEOUT_S: Final = 10.0
SESSION_TIMEOUT_MS: Final = 10_000
_NO_PARENT: Final = "the parent znode does not exist; create it first"
_IN_DOUBT: Final = (ErrorCode.CONNECTION_LOSS, ErrorCode.OPERATION_TIMEOUT, ErrorCode.REQUEST_TIMEOUT)

_Write: TypeAlias = tuple[int, bytes]
"""The operation and the record of a write request."""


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


async def delete(
    create_connection: Callable[[], Connection], store: ZooKeeperStore, path: bytes, mzxid: int
) -> str | None:
    """Delete a znode that was last changed at `mzxid`. Return `None` on success, otherwise the reason."""

    def build_request() -> _Write | str:
        znode = store.tree.get(path)
        if znode is None or (stat := read_stat(JuteReader(znode.stat))).mzxid != mzxid:
            return KEY_CHANGED
        # The version covers a write between this check and the deletion.
        return Op.DELETE, Delete(path, stat.version).encode()

    reasons = {ErrorCode.BAD_VERSION: KEY_CHANGED, ErrorCode.NO_NODE: KEY_CHANGED}
    return await _execute(create_connection, build_request, reasons)


async def create(
    create_connection: Callable[[], Connection], store: ZooKeeperStore, path: bytes, value: bytes
) -> str | None:
    """Create a persistent znode with the ACL of its parent. Return `None` on success, otherwise the reason."""
    if not is_valid_path(path):
        return "expected an absolute znode path such as /app/config, without a trailing slash"

    def build_request() -> _Write | str:
        parent = store.tree.get(path.rpartition(b"/")[0])
        if parent is None:
            return _NO_PARENT
        return Op.CREATE, Create(path, value, read_acl(JuteReader(parent.acl))).encode()

    reasons = {ErrorCode.NODE_EXISTS: KEY_EXISTS, ErrorCode.NO_NODE: _NO_PARENT}
    return await _execute(create_connection, build_request, reasons)


async def update(create_connection: Callable[[], Connection], path: bytes, value: bytes, mzxid: int) -> str | None:
    """Replace the data of a znode that was last changed at `mzxid`. Return `None` on success, otherwise the reason."""
    reasons = {ErrorCode.BAD_VERSION: KEY_CHANGED}
    return await _execute(
        create_connection, lambda: (Op.SET_DATA_IF_ZXID, SetDataIfZxid(path, value, mzxid).encode()), reasons
    )


async def _execute(
    create_connection: Callable[[], Connection],
    build_request: Callable[[], _Write | str],
    reasons: Mapping[ErrorCode, str],
) -> str | None:
    """Execute one write in a temporary session. Return `None` on success, otherwise the reason.

    Args:
        create_connection: Returns a new connection to this node's frontend.
        build_request: Returns the request, or a reason not to send one. It is called after the session's creation has
            gone through the log, so this node's store is up to date.
        reasons: The explanations of error codes.

    Raises:
        ChangeInDoubt: The request was sent, but its outcome is unknown.
    """
    transport, connection = _LoopbackTransport(), create_connection()
    connection.connection_made(cast(asyncio.Transport, transport))
    request: _Write | str = "no leader is accepting writes; try again"
    reply = b""
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                connect = ConnectRequest(0, SESSION_TIMEOUT_MS, 0, bytes(PASSWORD_BYTES))
                connection.data_received(pack_buffer(connect.encode()))
                if await transport.read_frame():
                    request = build_request()
                    close = pack_buffer(_request_header(2, Op.CLOSE_SESSION))
                    if isinstance(request, str):
                        connection.data_received(close)
                    else:
                        op, record = request
                        connection.data_received(pack_buffer(_request_header(1, op) + record) + close)
                        reply = await transport.read_frame()
                    await transport.read_frame()
    finally:
        connection.connection_lost(None)
    if isinstance(request, str):
        return request
    code = ErrorCode(REPLY_HEADER.unpack_from(reply)[2]) if reply else ErrorCode.CONNECTION_LOSS
    if code in _IN_DOUBT:
        raise ChangeInDoubt("the leader was lost or did not respond; the change may still take effect")
    if code is ErrorCode.OK:
        return None
    return reasons.get(code, code.name.lower().replace("_", " "))


async def close_session(
    create_connection: Callable[[], Connection], store: ZooKeeperStore, session_id: int, is_holder: Callable[[], bool]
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
        raise ChangeInDoubt("the request timed out; the lock may still be released") from None
    finally:
        connection.connection_lost(None)


def _request_header(xid: int, op: int) -> bytes:
    return xid.to_bytes(4, "big") + int(op).to_bytes(4, "big", signed=True)

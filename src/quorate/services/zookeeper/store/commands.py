"""Encodes ZooKeeper commands for the log: a header with the session and its fencing epoch, then the raw request.

A command consists of a header and a body. The header contains the session id, the session epoch and the operation. The
epoch fences off commands that were still in flight when the session moved to another connection. The body of a client's
write is the request record exactly as the client sent it, so nothing is decoded twice or encoded again.

A client's write also carries the identities of its connection. The header's operation is then `WITH_IDENTITIES`, and
the identities and the real operation precede the body. Use `read_operation` to find the body.

Random values, such as session ids and passwords, are generated before the command is built.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from struct import Struct
from struct import error as struct_error
from types import MappingProxyType
from typing import Any, Final

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import MULTI_HEADER, Op
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, Identities

COMMAND_HEADER: Final = Struct(">qqi")
"""session id, session epoch, operation."""

ATTACH: Final = -100
"""Resumes a session whose client has reconnected, possibly to another node. This is not a ZooKeeper operation."""
EXPIRE: Final = -101
"""Ends a session that has timed out on the leader. This is not a ZooKeeper operation."""
DELETE_TTL_NODE: Final = -105
"""Deletes a TTL node that has expired on the leader. This is not a ZooKeeper operation."""
WITH_IDENTITIES: Final = -110
"""Marks a header that is followed by a buffer with `Identities.encoded`, and then by the real operation."""
PUBLISH_CONFIG: Final = -116
"""Replaces the data of `/zookeeper/config`. This is not a ZooKeeper operation."""

SESSION_OPENED: Final = 100
SESSION_ENDED: Final = 101
"""Internal event types: a session was created or attached (opened), or was closed or expired (ended).

These events carry the 8-byte session id in place of a path, and are never sent to clients. Every frontend needs them,
even for commands of other nodes, to close connections whose session has moved or ended. The leader also uses them to
update its expiry queue.
"""

_INT: Final = Struct(">i")
_SIZE: Final = Struct(">I")
_SESSION_ID: Final = Struct(">q")
_SESSION_REPLY: Final = Struct(">iq")
_SERVER_FIELDS: Final[Mapping[int, Mapping[str, Callable[[JuteReader, str], object]]]] = MappingProxyType(
    {
        Op.CREATE_SESSION: {"timeout": JuteReader.int32, "password": JuteReader.buffer, "owner": JuteReader.int32},
        ATTACH: {"password": JuteReader.buffer, "timeout": JuteReader.int32, "owner": JuteReader.int32},
        EXPIRE: {},
        PUBLISH_CONFIG: {"mzxid": JuteReader.int64, "data": JuteReader.string},
        Op.DELETE_CONTAINER: {"path": JuteReader.string},
        DELETE_TTL_NODE: {"path": JuteReader.string, "mzxid": JuteReader.int64},
    }
)


def write(session_id: int, epoch: int, op: int, body: bytes, identities: Identities = NO_IDENTITIES) -> bytes:
    """Encode a client's write request, such as create or multi. `body` is the request's Jute record."""
    return write_prefix(session_id, epoch, identities) + _INT.pack(op) + body


def write_prefix(session_id: int, epoch: int, identities: Identities) -> bytes:
    """Encode the part of a client's write that precedes the operation."""
    return COMMAND_HEADER.pack(session_id, epoch, WITH_IDENTITIES) + pack_buffer(identities.encoded)


def read_operation(command: bytes) -> tuple[int, int]:
    """Return a command's operation and the offset of its body. Raise `struct.error` if the command is truncated."""
    op, offset = COMMAND_HEADER.unpack_from(command)[2], COMMAND_HEADER.size
    if op != WITH_IDENTITIES:
        return op, offset
    offset += 4 + _SIZE.unpack_from(command, offset)[0]
    return _INT.unpack_from(command, offset)[0], offset + 4


def read_server_fields(op: int, command: bytes, offset: int) -> dict[str, Any]:
    """Decode the body of a command that is not a client's write. Raises `UndecodableCommandError`."""
    if op not in _SERVER_FIELDS:
        raise UndecodableCommandError(f"unknown ZooKeeper operation {op}")
    reader = JuteReader(command, offset)
    try:
        fields = {name: read(reader, name) for name, read in _SERVER_FIELDS[op].items()}
    except JuteError as error:
        raise UndecodableCommandError(f"invalid ZooKeeper operation {op}: {error}") from error
    if reader.remaining():
        raise UndecodableCommandError(f"ZooKeeper operation {op} has {reader.remaining()} bytes after its last field")
    return fields


def create_session(session_id: int, timeout_ms: int, password: bytes, owner: int) -> bytes:
    """Encode a command that creates a session on node `owner`. The zxid of the result becomes the session epoch.

    The command fails with BAD_ARGUMENTS if the id is 0 or in use, or if the password is not `PASSWORD_BYTES` long.
    """
    body = _INT.pack(timeout_ms) + pack_buffer(password) + _INT.pack(owner)
    return COMMAND_HEADER.pack(session_id, 0, Op.CREATE_SESSION) + body


def attach(session_id: int, epoch: int, password: bytes, timeout_ms: int, owner: int) -> bytes:
    """Encode a command that moves a session to node `owner` and sets its timeout.

    The zxid of the result becomes the session epoch. The command fails with SESSION_EXPIRED if the session does not
    exist, and with AUTH_FAILED if the password is wrong. It fails with SESSION_MOVED unless the session is still in
    `epoch`, so that a delayed command cannot take the session from a connection that the client has opened since.
    """
    body = pack_buffer(password) + _INT.pack(timeout_ms) + _INT.pack(owner)
    return COMMAND_HEADER.pack(session_id, epoch, ATTACH) + body


def close_session(session_id: int, epoch: int) -> bytes:
    """Encode a client's request to close its session, which deletes all its ephemeral znodes under one zxid."""
    return write(session_id, epoch, Op.CLOSE_SESSION, b"")


def expire_session(session_id: int, epoch: int) -> bytes:
    """Encode the leader's command to end a session that timed out in `epoch`.

    It fails if the client reattaches first.
    """
    return COMMAND_HEADER.pack(session_id, epoch, EXPIRE)


def delete_container(path: bytes) -> bytes:
    """Encode the leader's command to delete an empty container. The command belongs to no session.

    It fails with NOT_EMPTY if the container has a child again or no longer exists.
    """
    return COMMAND_HEADER.pack(0, 0, Op.DELETE_CONTAINER) + pack_buffer(path)


def delete_ttl_node(path: bytes, mzxid: int) -> bytes:
    """Encode the leader's command to delete a TTL node whose last write, `mzxid`, is older than its TTL.

    It fails with BAD_VERSION if the znode has changed or has a child.
    """
    return COMMAND_HEADER.pack(0, 0, DELETE_TTL_NODE) + pack_buffer(path) + mzxid.to_bytes(8, "big")


def publish_config(expected_mzxid: int, data: bytes) -> bytes:
    """Encode a command that replaces the data of `/zookeeper/config`. The command belongs to no session.

    It fails with BAD_VERSION unless the znode was last modified at `expected_mzxid`.
    """
    return COMMAND_HEADER.pack(0, 0, PUBLISH_CONFIG) + expected_mzxid.to_bytes(8, "big") + pack_buffer(data)


def pack_session_reply(timeout_ms: int, epoch: int) -> bytes:
    """Encode the result body of `create_session` or `attach`."""
    return _SESSION_REPLY.pack(timeout_ms, epoch)


def read_session_reply(body: bytes) -> tuple[int, int]:
    """Decode the result body of a successful `create_session` or `attach` into (timeout in ms, session epoch)."""
    timeout_ms, epoch = _SESSION_REPLY.unpack(body)
    return timeout_ms, epoch


def session_event(event_type: int, session_id: int) -> tuple[int, bytes, bytes]:
    """Return a `SESSION_OPENED` or `SESSION_ENDED` event for a result's list of events."""
    return (event_type, _SESSION_ID.pack(session_id), b"")


def read_session_event(payload: bytes) -> int:
    """Return the session id in the payload of a session event."""
    session_id: int = _SESSION_ID.unpack(payload)[0]
    return session_id


def may_grow_tree(command: bytes) -> bool:
    """Return whether a client's write could make the tree larger. Deleting znodes or closing a session cannot."""
    op, body_offset = read_operation(command)
    if op == Op.MULTI:
        return not _only_deletes(command, body_offset)
    return op not in (Op.DELETE, Op.CLOSE_SESSION)


def _only_deletes(multi: bytes, offset: int) -> bool:
    """Return whether a multi contains only deletes and checks, each of which consists of a path and a version."""
    allowed_ops = (int(Op.DELETE), int(Op.CHECK))
    try:
        while True:
            op, is_end, _ = MULTI_HEADER.unpack_from(multi, offset)
            if is_end or op not in allowed_ops:
                return bool(is_end)
            offset += MULTI_HEADER.size
            offset += 4 + int.from_bytes(multi[offset : offset + 4], "big") + 4
    except struct_error:
        return False

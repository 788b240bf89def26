"""The operation codes, headers and records of the ZooKeeper 3.8 client protocol.

Every frame is an int length followed by that many bytes. A connection starts with a `ConnectRequest` and a
`ConnectResponse`, which have no headers. After that, a request is a request header followed by a record. A reply is a
reply header, followed by a record unless `err` is set.

Records that both the client and the server need have an `encode` method and a `decode` method, which takes a
`JuteReader` and raises `JuteError`. Hot paths may use `struct` directly.

Source: zookeeper-jute/src/main/resources/zookeeper.jute, ZooDefs.java, MultiOperationRecord.java.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

import msgspec

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer, pack_strings


class Op(IntEnum):
    """A ZooKeeper operation code, as sent in the `type` field of a request header."""

    ERROR = -1
    CLOSE_SESSION = -11
    CREATE_SESSION = -10
    NOTIFICATION = 0
    CREATE = 1
    DELETE = 2
    EXISTS = 3
    GET_DATA = 4
    SET_DATA = 5
    GET_ACL = 6
    SET_ACL = 7
    GET_CHILDREN = 8
    SYNC = 9
    PING = 11
    GET_CHILDREN2 = 12
    CHECK = 13
    MULTI = 14
    CREATE2 = 15
    RECONFIG = 16
    CHECK_WATCHES = 17
    REMOVE_WATCHES = 18
    CREATE_CONTAINER = 19
    DELETE_CONTAINER = 20
    CREATE_TTL = 21
    MULTI_READ = 22
    AUTH = 100
    SET_WATCHES = 101
    SASL = 102
    GET_EPHEMERALS = 103
    GET_ALL_CHILDREN_NUMBER = 104
    SET_WATCHES2 = 105
    ADD_WATCH = 106
    WHO_AM_I = 107
    SET_DATA_IF_ZXID = -106
    """An extension of Quorate. ZooKeeper responds with UNIMPLEMENTED, and closes the connection."""


class EventType(IntEnum):
    """The kind of change that triggered a ZooKeeper watch, as sent in the `type` field of a watcher event."""

    NONE = -1
    CREATED = 1
    DELETED = 2
    DATA_CHANGED = 3
    CHILDREN_CHANGED = 4


# Reserved xids. A client numbers its ordinary requests from 1.
NOTIFICATION_XID: Final = -1
PING_XID: Final = -2
AUTH_XID: Final = -4
SET_WATCHES_XID: Final = -8

STATE_SYNC_CONNECTED: Final = 3
"""The only `state` that a server sends in a watcher event."""

PASSWORD_BYTES: Final = 16

REQUEST_HEADER: Final = Struct(">ii")
"""xid, operation."""
REPLY_HEADER: Final = Struct(">iqi")
"""xid, zxid, error code."""
MULTI_HEADER: Final = Struct(">i?i")
"""operation, end-of-list flag, error code."""
MULTI_END: Final = MULTI_HEADER.pack(-1, True, -1)
STAT: Final = Struct(">qqqqiiiqiiq")
"""czxid, mzxid, ctime, mtime, version, cversion, aversion, ephemeralOwner, dataLength, numChildren, pzxid."""

_INT: Final = Struct(">i")
_CONNECT_REQUEST: Final = Struct(">iqiq")
_CONNECT_RESPONSE: Final = Struct(">iiq")


class ConnectRequest(msgspec.Struct, frozen=True):
    """The first frame that a ZooKeeper client sends, to create a session (session id 0) or to resume one."""

    last_zxid_seen: int
    timeout_ms: int
    session_id: int
    password: bytes
    read_only: bool = False
    has_read_only_flag: bool = True
    """Whether the `read_only` flag is present. Clients older than 3.4 neither send it nor expect it in the response."""
    protocol_version: int = 0

    def encode(self) -> bytes:
        flag = bytes([self.read_only]) if self.has_read_only_flag else b""
        header = _CONNECT_REQUEST.pack(self.protocol_version, self.last_zxid_seen, self.timeout_ms, self.session_id)
        return header + pack_buffer(self.password) + flag

    @classmethod
    def decode(cls, reader: JuteReader) -> ConnectRequest:
        version = reader.int32("protocolVersion")
        last_zxid_seen = reader.int64("lastZxidSeen")
        timeout_ms = reader.int32("timeOut")
        session_id = reader.int64("sessionId")
        password = reader.buffer("passwd") or b""
        has_read_only_flag = reader.remaining() > 0
        read_only = has_read_only_flag and reader.boolean("readOnly")
        return cls(last_zxid_seen, timeout_ms, session_id, password, read_only, has_read_only_flag, version)


class ConnectResponse(msgspec.Struct, frozen=True):
    """The response to a ZooKeeper connect request. A timeout and session id of 0 mean that the session expired."""

    timeout_ms: int
    session_id: int
    password: bytes
    read_only: bool | None = False
    """If `None`, the flag is omitted from the encoding."""
    protocol_version: int = 0

    def encode(self) -> bytes:
        flag = b"" if self.read_only is None else bytes([self.read_only])
        header = _CONNECT_RESPONSE.pack(self.protocol_version, self.timeout_ms, self.session_id)
        return header + pack_buffer(self.password) + flag

    @classmethod
    def decode(cls, reader: JuteReader) -> ConnectResponse:
        version = reader.int32("protocolVersion")
        timeout_ms = reader.int32("timeOut")
        session_id = reader.int64("sessionId")
        password = reader.buffer("passwd") or b""
        read_only = reader.boolean("readOnly") if reader.remaining() else None
        return cls(timeout_ms, session_id, password, read_only, version)


class WatcherEvent(msgspec.Struct, frozen=True):
    """A notification that a ZooKeeper watch has fired. Its reply header has xid -1, zxid -1 and error 0."""

    event_type: int
    path: bytes
    state: int = STATE_SYNC_CONNECTED

    def encode(self) -> bytes:
        return _INT.pack(self.event_type) + _INT.pack(self.state) + pack_buffer(self.path)

    @classmethod
    def decode(cls, reader: JuteReader) -> WatcherEvent:
        event_type = reader.int32("type")
        state = reader.int32("state")
        return cls(event_type, reader.string("path"), state)


class Stat(msgspec.Struct, frozen=True):
    """The metadata of a znode: its zxids, timestamps, versions, ephemeral owner and sizes.

    Attributes:
        czxid: The zxid of the znode's creation.
        mzxid: The zxid of the last change of its data.
        ctime: The time of its creation, in Unix milliseconds.
        mtime: The time of the last change of its data, in Unix milliseconds.
        version: The number of changes of its data.
        cversion: The number of changes of its children.
        aversion: The number of changes of its ACL.
        ephemeral_owner: The ID of the session that owns an ephemeral znode, or 0.
        data_length: The size of its data in bytes.
        num_children: The number of its children.
        pzxid: The zxid of the last change of its children.
    """

    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    ephemeral_owner: int
    data_length: int
    num_children: int
    pzxid: int


def read_stat(reader: JuteReader) -> Stat:
    offset = reader.offset
    if reader.remaining() < STAT.size:
        raise JuteError(f"stat: expected {STAT.size} bytes at offset {offset}, found {reader.remaining()}")
    reader.offset = offset + STAT.size
    return Stat(*STAT.unpack_from(reader.data, offset))


def pack_stat(stat: Stat) -> bytes:
    return STAT.pack(*msgspec.structs.astuple(stat))


class AclEntry(msgspec.Struct, frozen=True):
    """One entry of a znode's access control list, which grants permissions to an identity.

    Attributes:
        permissions: A bit mask of read (1), write (2), create (4), delete (8) and admin (16).
        scheme: The authentication scheme, such as `b"digest"` or `b"world"`.
        identity: The identity within the scheme, such as `b"anyone"`.
    """

    permissions: int
    scheme: bytes
    identity: bytes


def pack_acl_entry(entry: AclEntry) -> bytes:
    return _INT.pack(entry.permissions) + pack_buffer(entry.scheme) + pack_buffer(entry.identity)


def read_acl_entry(reader: JuteReader) -> AclEntry:
    permissions = reader.int32("perms")
    scheme = reader.string("scheme")
    # kazoo encodes an empty string, such as the id of an `auth` entry, as null.
    return AclEntry(permissions, scheme, reader.buffer("id") or b"")


MAX_ACL_ENTRIES: Final = 100
"""The number is limited because every replica validates each entry when it applies the command."""
OPEN_ACL_UNSAFE: Final = (AclEntry(31, b"world", b"anyone"),)


def pack_acl(entries: tuple[AclEntry, ...]) -> bytes:
    """Encode a vector of ACL entries."""
    return _INT.pack(len(entries)) + b"".join([pack_acl_entry(entry) for entry in entries])


def read_acl(reader: JuteReader) -> tuple[AclEntry, ...]:
    """Read a vector of ACL entries.

    A null vector is read as empty. Raise `JuteError` if it is malformed or too long.
    """
    return tuple([read_acl_entry(reader) for _ in range(read_acl_count(reader))])


def read_acl_count(reader: JuteReader) -> int:
    """Read the number of entries that starts an ACL. Raise `JuteError` if it is invalid or too large."""
    count = reader.count("acl", 12)
    if count > MAX_ACL_ENTRIES:
        raise JuteError(f"count of acl: expected at most {MAX_ACL_ENTRIES}, found {count}")
    return count


class Create(msgspec.Struct, frozen=True):
    """A request to create a znode, for ZooKeeper's create, create2 and createContainer operations.

    `flags` is the sum of 1 (ephemeral) and 2 (sequential), or 4 for a container.
    """

    path: bytes
    data: bytes | None
    acl: tuple[AclEntry, ...] = OPEN_ACL_UNSAFE
    flags: int = 0
    op: Op = Op.CREATE

    def encode(self) -> bytes:
        return pack_buffer(self.path) + pack_buffer(self.data) + pack_acl(self.acl) + _INT.pack(self.flags)


class CreateTTL(msgspec.Struct, frozen=True):
    """A request to create a znode that is deleted once it has no children and its data is older than `ttl_ms`.

    `flags` is 5, or 6 for a sequential znode.
    """

    path: bytes
    data: bytes | None
    ttl_ms: int
    acl: tuple[AclEntry, ...] = OPEN_ACL_UNSAFE
    flags: int = 5
    op: Op = Op.CREATE_TTL

    def encode(self) -> bytes:
        return Create(self.path, self.data, self.acl, self.flags).encode() + self.ttl_ms.to_bytes(8, "big", signed=True)


class Delete(msgspec.Struct, frozen=True):
    """A request to delete a znode if it has the given version. Version -1 matches any version."""

    path: bytes
    version: int = -1
    op: Op = Op.DELETE

    def encode(self) -> bytes:
        return pack_buffer(self.path) + _INT.pack(self.version)


class SetData(msgspec.Struct, frozen=True):
    """A request to replace a znode's data if it has the given version. Version -1 matches any version."""

    path: bytes
    data: bytes | None
    version: int = -1
    op: Op = Op.SET_DATA

    def encode(self) -> bytes:
        return pack_buffer(self.path) + pack_buffer(self.data) + _INT.pack(self.version)


class SetDataIfZxid(msgspec.Struct, frozen=True):
    """A request to replace a znode's data, which fails with BAD_VERSION unless it was last modified at `mzxid`.

    The version that setData compares starts again when a znode is deleted and recreated, but a zxid never repeats.
    """

    path: bytes
    data: bytes
    mzxid: int

    def encode(self) -> bytes:
        return pack_buffer(self.path) + pack_buffer(self.data) + self.mzxid.to_bytes(8, "big")


class Check(msgspec.Struct, frozen=True):
    """An operation in a ZooKeeper multi (transaction) that fails unless the znode exists with the given version."""

    path: bytes
    version: int
    op: Op = Op.CHECK

    def encode(self) -> bytes:
        return pack_buffer(self.path) + _INT.pack(self.version)


class SetACL(msgspec.Struct, frozen=True):
    """A request to replace a znode's ACL if it has the given ACL version. Version -1 matches any version."""

    path: bytes
    acl: tuple[AclEntry, ...]
    version: int = -1
    op: Op = Op.SET_ACL

    def encode(self) -> bytes:
        return pack_buffer(self.path) + pack_acl(self.acl) + _INT.pack(self.version)


class PathAndWatch(msgspec.Struct, frozen=True):
    """A ZooKeeper exists, getData, getChildren or getChildren2 request: a path and whether to set a watch."""

    path: bytes
    watch: bool

    def encode(self) -> bytes:
        return pack_buffer(self.path) + bytes([self.watch])

    @classmethod
    def decode(cls, reader: JuteReader) -> PathAndWatch:
        path = reader.string("path")
        return cls(path, reader.boolean("watch"))


class SetWatches(msgspec.Struct, frozen=True):
    """A ZooKeeper request to restore a client's watches after it has reconnected.

    Only setWatches2 includes persistent watches.
    """

    relative_zxid: int
    data: list[bytes]
    exist: list[bytes]
    child: list[bytes]
    persistent: list[bytes] = []
    persistent_recursive: list[bytes] = []

    def encode(self, op: Op) -> bytes:
        lists = [self.data, self.exist, self.child]
        if op is Op.SET_WATCHES2:
            lists += [self.persistent, self.persistent_recursive]
        return self.relative_zxid.to_bytes(8, "big", signed=True) + b"".join([pack_strings(paths) for paths in lists])

    @classmethod
    def decode(cls, reader: JuteReader, op: Op) -> SetWatches:
        relative_zxid = reader.int64("relativeZxid")
        data = reader.strings("dataWatches")
        exist = reader.strings("existWatches")
        child = reader.strings("childWatches")
        if op is not Op.SET_WATCHES2:
            return cls(relative_zxid, data, exist, child)
        persistent = reader.strings("persistentWatches")
        recursive = reader.strings("persistentRecursiveWatches")
        return cls(relative_zxid, data, exist, child, persistent, recursive)


class AuthPacket(msgspec.Struct, frozen=True):
    """A ZooKeeper request that adds credentials of an authentication scheme to the connection."""

    scheme: bytes
    auth: bytes | None
    auth_type: int = 0

    def encode(self) -> bytes:
        return _INT.pack(self.auth_type) + pack_buffer(self.scheme) + pack_buffer(self.auth)

    @classmethod
    def decode(cls, reader: JuteReader) -> AuthPacket:
        auth_type = reader.int32("type")
        scheme = reader.buffer("scheme") or b""
        return cls(scheme, reader.buffer("auth"), auth_type)


class ReconfigRequest(msgspec.Struct, frozen=True):
    """A ZooKeeper reconfig request. Each list of servers is separated by commas."""

    joining: bytes | None
    leaving: bytes | None
    new_members: bytes | None
    """The complete new configuration. If it is set, `joining` and `leaving` are ignored."""
    from_version: int
    """The version of the configuration to change, or -1 for any."""

    @classmethod
    def decode(cls, reader: JuteReader) -> ReconfigRequest:
        joining, leaving = reader.buffer("joiningServers"), reader.buffer("leavingServers")
        return cls(joining, leaving, reader.buffer("newMembers"), reader.int64("curConfigId"))


class PathAndMode(msgspec.Struct, frozen=True):
    """A ZooKeeper addWatch, checkWatches or removeWatches request: a path and a watch mode.

    For addWatch, `mode` is 0 (persistent) or 1 (persistent and recursive). For the others, it is the kind of watch.
    """

    path: bytes
    mode: int

    def encode(self) -> bytes:
        return pack_buffer(self.path) + _INT.pack(self.mode)

    @classmethod
    def decode(cls, reader: JuteReader) -> PathAndMode:
        path = reader.string("path")
        return cls(path, reader.int32("mode"))


MultiItem = Create | CreateTTL | Delete | SetData | Check


def pack_multi(items: tuple[MultiItem, ...]) -> bytes:
    """Encode the record of a multi request."""
    parts = []
    for item in items:
        parts.append(MULTI_HEADER.pack(item.op, False, -1))
        parts.append(item.encode())
    parts.append(MULTI_END)
    return b"".join(parts)


class MultiResult(msgspec.Struct, frozen=True):
    """The result of one operation in a ZooKeeper multi.

    Attributes:
        op: The kind of operation, or `Op.ERROR` if the multi failed.
        error: ZooKeeper's error code, or 0.
        path: The path of the znode, if the operation created one.
        stat: The znode's new metadata, after create2 and setData.
    """

    op: Op
    error: int = ErrorCode.OK
    path: bytes | None = None
    stat: Stat | None = None


def read_multi_results(reader: JuteReader) -> list[MultiResult]:
    """Decode the record of a multi reply. Raise `JuteError` if it is malformed."""
    results: list[MultiResult] = []
    while True:
        op = reader.int32("type")
        done = reader.boolean("done")
        reader.int32("err")
        if done:
            return results
        match op:
            case Op.CREATE:
                results.append(MultiResult(Op.CREATE, path=reader.string("path")))
            case Op.CREATE2:
                path = reader.string("path")
                results.append(MultiResult(Op.CREATE2, path=path, stat=read_stat(reader)))
            case Op.SET_DATA:
                results.append(MultiResult(Op.SET_DATA, stat=read_stat(reader)))
            case Op.DELETE | Op.CHECK:
                results.append(MultiResult(Op(op)))
            case Op.ERROR:
                results.append(MultiResult(Op.ERROR, reader.int32("err")))
            case _:
                raise JuteError(f"type of a multi result: expected create, create2, ..., found {op}")

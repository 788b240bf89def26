"""Decodes and applies the most frequent ZooKeeper writes, setData and create, without a `JuteReader`.

These handlers are not methods of `ZooKeeperStore`, because that class cannot be compiled (see
`quorate.common.compilation.modules`).
"""

from __future__ import annotations

from struct import Struct
from struct import error as struct_error
from typing import Final

from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.services.zookeeper.store.acls import MAX_CACHED_ACL_BYTES, AclCache
from quorate.services.zookeeper.store.costs import ACL_BYTES_PER_WORK_UNIT
from quorate.services.zookeeper.store.permissions import Identities
from quorate.services.zookeeper.store.tree import Result, ZnodeTree

_unpack_int: Final = Struct(">i").unpack_from


class FrequentWrites:
    """The store's handlers for setData and create. Each raises `JuteError` if the record at `offset` is malformed."""

    def __init__(self, tree: ZnodeTree, acls: AclCache) -> None:
        self._tree = tree
        self._acls = acls
        self.time_ms = 0
        """The time of the batch that is being applied."""

    def set_data(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Result:
        path_start = offset + 4
        try:
            path_end = path_start + _unpack_int(command, offset)[0]
            if path_end < path_start:
                raise JuteError("path: expected a string, found null")
            data_size = _unpack_int(command, path_end)[0]
            if data_size < -1:
                raise JuteError(f"length of data: expected -1 or more, found {data_size}")
            data_end = path_end + 4 + data_size if data_size > 0 else path_end + 4
            version = _unpack_int(command, data_end)[0]
        except struct_error as error:
            raise JuteError("setData: the record is truncated") from error
        return self._tree.set_data(
            command[path_start:path_end], command[path_end:data_end], version, zxid, self.time_ms, identities
        )

    def create(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Result:
        return self._create_znode(command, offset, identities, session_id, zxid, False)

    def create2(self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int) -> Result:
        return self._create_znode(command, offset, identities, session_id, zxid, True)

    def _create_znode(
        self, command: bytes, offset: int, identities: Identities, session_id: int, zxid: int, with_stat: bool
    ) -> Result:
        path_start = offset + 4
        try:
            path_end = path_start + _unpack_int(command, offset)[0]
            if path_end < path_start:
                raise JuteError("path: expected a string, found null")
            data_size = _unpack_int(command, path_end)[0]
            if data_size < -1:
                raise JuteError(f"length of data: expected -1 or more, found {data_size}")
        except struct_error as error:
            raise JuteError("create: the record is truncated") from error
        data_end = path_end + 4 + data_size if data_size > 0 else path_end + 4
        # The bytes between the data and the flags are almost always an ACL that is already cached.
        acl = self._acls.lookup(command[data_end:-4], identities)
        if acl is not None:
            flags = _unpack_int(command, len(command) - 4)[0]
        else:
            if data_end > len(command):
                raise JuteError(f"data: expected {data_size} bytes, found fewer")
            reader = JuteReader(command, data_end)
            acl = self.read_acl(reader, identities)
            flags = reader.int32("flags")
        return self._tree.create(
            command[path_start:path_end],
            command[path_end:data_end],
            acl,
            flags,
            session_id,
            zxid,
            self.time_ms,
            with_stat,
            identities,
        )

    def read_acl(self, reader: JuteReader, identities: Identities) -> bytes | None:
        """Read the ACL of a single write, and count the work if it is long."""
        start = reader.offset
        acl = self._acls.read(reader, identities)
        size = max(reader.offset - start, len(acl or b""))
        # A shorter ACL may be cached on only some replicas, and the work must be the same on all of them.
        if size > MAX_CACHED_ACL_BYTES:
            self._tree.extra_work += size // ACL_BYTES_PER_WORK_UNIT
        return acl

"""Checks etcd requests against a user's permissions, both when applying commands and when serving reads.

The permissions that each request needs are the same as in etcd (`server/etcdserver/apply_auth.go`, `v3_server.go`). A
failed check raises `EtcdRequestError`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.etcd.mvcc.lease_table import WritePermission
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.key_ranges import NO_END, KeyRangeSet

LeaseKeyCheck: TypeAlias = Callable[[int, WritePermission], bool]
"""The signature of `EtcdStore.has_unwritable_key`."""
NO_KEYS: Final = KeyRangeSet(())
ALL_KEYS: Final = KeyRangeSet([(b"", NO_END)])


class UserPermissions:
    """Checks requests against one etcd user's effective permissions, until the next change to users or roles."""

    __slots__ = ("_readable", "_writable", "key_error", "may_read_key", "may_write", "name", "root_error")

    def __init__(
        self,
        name: str,
        readable: KeyRangeSet,
        writable: KeyRangeSet,
        key_error: EtcdError,
        root_error: EtcdError | None,
    ) -> None:
        self.name: Final = name
        """The user name, or an empty string for an unauthenticated client."""
        self._readable: Final = readable
        self._writable: Final = writable
        # Every small request calls these, so they are bound directly to avoid an extra method call.
        self.may_read_key: Final = readable.contains
        self.may_write: Final = writable.contains
        """Returns whether the user may write a key."""
        self.key_error: Final = key_error
        """The error for accessing a key without permission."""
        self.root_error: Final = root_error
        """The error for an operation that requires the root role, or None if the user has that role."""

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        return self._readable.covers(key, range_end)

    # --- checks that raise EtcdRequestError ------------------------------------------------------------------

    def check_root(self) -> None:
        if self.root_error is not None:
            raise EtcdRequestError(self.root_error)

    def check_authenticated(self) -> None:
        """Require an authenticated user, regardless of roles."""
        if not self.name:
            raise EtcdRequestError(EtcdError.NO_USER)

    def check_read(self, key: bytes, range_end: bytes = b"") -> None:
        if not self._readable.covers(key, range_end):
            raise EtcdRequestError(self.key_error)

    def check_write(self, key: bytes, range_end: bytes = b"") -> None:
        if not self._writable.covers(key, range_end):
            raise EtcdRequestError(self.key_error)

    def check_lease(self, lease_id: int, has_unwritable_key: LeaseKeyCheck) -> None:
        """Require write access to all keys of a lease. Revoking it, renewing it or attaching a key affects them all."""
        if self.root_error is not None and has_unwritable_key(lease_id, self):
            raise EtcdRequestError(self.key_error)

    def check_txn(self, request: pb.TxnRequest, has_unwritable_key: LeaseKeyCheck) -> None:
        """Check the compares and both branches of a transaction, including nested transactions."""
        # Iterate over slices, because iterating over a protobuf field ends with a costly IndexError.
        for compare in request.compare[:]:
            self.check_read(compare.key, compare.range_end)
        for branch in (request.success[:], request.failure[:]):
            for operation in branch:
                kind = operation.WhichOneof("request")
                if kind == "request_range":
                    self.check_read(operation.request_range.key, operation.request_range.range_end)
                elif kind == "request_put":
                    self._check_put(operation.request_put, has_unwritable_key)
                elif kind == "request_delete_range":
                    self._check_delete(operation.request_delete_range)
                elif kind == "request_txn":
                    self.check_txn(operation.request_txn, has_unwritable_key)

    def _check_put(self, request: pb.PutRequest, has_unwritable_key: LeaseKeyCheck) -> None:
        self.check_write(request.key)
        if request.lease:
            self.check_lease(request.lease, has_unwritable_key)
        if request.prev_kv:
            self.check_read(request.key)

    def _check_delete(self, request: pb.DeleteRangeRequest) -> None:
        self.check_write(request.key, request.range_end)
        if request.prev_kv:
            self.check_read(request.key, request.range_end)

    def check_command(self, raw_command: bytes, has_unwritable_key: LeaseKeyCheck) -> None:
        """Check an encoded client command (see `commands`). A malformed one raises DecodeError or `struct.error`."""
        kind = raw_command[:1]
        if kind == commands.PUT:
            self._check_put(pb.PutRequest.FromString(raw_command[1:]), has_unwritable_key)
        elif kind == commands.DELETE_RANGE:
            self._check_delete(pb.DeleteRangeRequest.FromString(raw_command[1:]))
        elif kind == commands.TXN:
            self.check_txn(pb.TxnRequest.FromString(raw_command[1:]), has_unwritable_key)
        elif kind == commands.GRANT:
            self.check_authenticated()
        elif kind == commands.REVOKE:
            self.check_authenticated()
            self.check_lease(commands.REVOKE_BODY.unpack(raw_command[1:])[0], has_unwritable_key)
        else:
            self.check_root()


ANONYMOUS: Final = UserPermissions("", NO_KEYS, NO_KEYS, EtcdError.NO_USER, EtcdError.NO_USER)
"""The permissions of an unauthenticated client while authentication is enabled."""

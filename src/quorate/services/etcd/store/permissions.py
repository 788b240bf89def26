"""What a user may do: asked when a command is applied, and when this node reads for it.

What each request needs is etcd's (`server/etcdserver/apply_auth.go`, `v3_server.go`).  Errors are raised as Refusal.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from quorate.services.etcd.mvcc.lease_table import Writer
from quorate.services.etcd.store import commands as command
from quorate.services.etcd.store.key_ranges import NO_END, Ranges
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal

Bars: TypeAlias = Callable[[int, Writer], bool]
"""`Store.bars`."""
NOTHING: Final = Ranges(())
EVERYTHING: Final = Ranges([(b"", NO_END)])


class Rights:
    """Of one user, as long as nothing is changed about users and roles."""

    __slots__ = ("_reads", "_writes", "key_error", "may_read_key", "may_write", "name", "root_error")

    def __init__(
        self, name: str, reads: Ranges, writes: Ranges, key_error: EtcdError, root_error: EtcdError | None
    ) -> None:
        self.name: Final = name
        """Empty for somebody unknown."""
        self._reads: Final = reads
        self._writes: Final = writes
        # Asked for each small request, so these are no methods.
        self.may_read_key: Final = reads.has
        self.may_write: Final = writes.has
        """(key) -> whether it may."""
        self.key_error: Final = key_error
        """What is said of other keys."""
        self.root_error: Final = root_error
        """Why it may not do what only root may; None where it may."""

    def may_read(self, key: bytes, range_end: bytes = b"") -> bool:
        return self._reads.covers(key, range_end)

    # --- Refusal is raised where it may not ----------------------------------------------------

    def check_root(self) -> None:
        if self.root_error is not None:
            raise Refusal(self.root_error)

    def check_name(self) -> None:
        """Whoever is known by a name may."""
        if not self.name:
            raise Refusal(EtcdError.NO_USER)

    def check_read(self, key: bytes, range_end: bytes = b"") -> None:
        if not self._reads.covers(key, range_end):
            raise Refusal(self.key_error)

    def check_write(self, key: bytes, range_end: bytes = b"") -> None:
        if not self._writes.covers(key, range_end):
            raise Refusal(self.key_error)

    def check_lease(self, lease_id: int, bars: Bars) -> None:
        """To end a lease, to keep it alive or to hang a key on it is to decide about all of its keys."""
        if self.root_error is not None and bars(lease_id, self):
            raise Refusal(self.key_error)

    def check_txn(self, request: pb.TxnRequest, bars: Bars) -> None:
        """Both ways that it may take, with all that is nested in them."""
        for compare in request.compare:
            self.check_read(compare.key, compare.range_end)
        for branch in (request.success, request.failure):
            for operation in branch:
                kind = operation.WhichOneof("request")
                if kind == "request_range":
                    self.check_read(operation.request_range.key, operation.request_range.range_end)
                elif kind == "request_put":
                    self._check_put(operation.request_put, bars)
                elif kind == "request_delete_range":
                    self._check_delete(operation.request_delete_range)
                elif kind == "request_txn":
                    self.check_txn(operation.request_txn, bars)

    def _check_put(self, request: pb.PutRequest, bars: Bars) -> None:
        self.check_write(request.key)
        if request.lease:
            self.check_lease(request.lease, bars)
        if request.prev_kv:
            self.check_read(request.key)

    def _check_delete(self, request: pb.DeleteRangeRequest) -> None:
        self.check_write(request.key, request.range_end)
        if request.prev_kv:
            self.check_read(request.key, request.range_end)

    def check_command(self, entry: bytes, bars: Bars) -> None:
        """Any command of a client's (`commands`).  Raises DecodeError or struct.error, too."""
        kind = entry[:1]
        if kind == command.PUT:
            self._check_put(pb.PutRequest.FromString(entry[1:]), bars)
        elif kind == command.DELETE_RANGE:
            self._check_delete(pb.DeleteRangeRequest.FromString(entry[1:]))
        elif kind == command.TXN:
            self.check_txn(pb.TxnRequest.FromString(entry[1:]), bars)
        elif kind == command.GRANT:
            self.check_name()
        elif kind == command.REVOKE:
            self.check_name()
            self.check_lease(command.REVOKE_BODY.unpack(entry[1:])[0], bars)
        else:
            self.check_root()


NOBODY: Final = Rights("", NOTHING, NOTHING, EtcdError.NO_USER, EtcdError.NO_USER)
"""Of calls without a user, where there are users."""

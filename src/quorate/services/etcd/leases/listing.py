"""LeaseLeases: all leases, in the order in which they were granted, written in pieces and once for all who ask."""

from __future__ import annotations

from quorate.services.etcd.auth.rights import Rights
from quorate.services.etcd.encoding import bytes_field, integer_field
from quorate.services.etcd.parts import Parts
from quorate.services.etcd.pieces import PIECE
from quorate.services.etcd.results import Result
from quorate.services.etcd.store import Store
from quorate.services.steps import Steps, batches


class LeaseList:
    """As it was when it was made.  Whoever reads it writes what is missing, so those who come later have less to do."""

    __slots__ = ("_left", "_parts", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._left = batches([*store.leases], PIECE)
        self._parts: list[bytes] = []

    def write(self, limits: Rights | None, parts: Parts) -> Steps[Result]:
        """`limits`: of a user, who has to be able to read all keys of all leases, as in etcd."""
        if limits is not None and limits.root_error is not None:
            for lease in [*self._store.leases.values()]:
                keys = yield from self._store.keys_of(lease)
                for some in batches(keys, PIECE):
                    if not all(map(limits.may_read, some)):
                        return Result(self._store.revision, b"", limits.key_error)
                    yield len(some)
        for leases in self._left:
            self._parts.append(b"".join([bytes_field(2, integer_field(1, lease)) for lease in leases]))
            yield PIECE
        parts += self._parts
        return Result(self._store.revision, b"")

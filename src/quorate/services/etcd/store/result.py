"""The store's result for a command or read: an encoded response without the header, which the frontend adds.

Protobuf allows fields in any order, and the header is field 1 of every response. A complete response is therefore the
encoded header (`response_header.HeaderWriter`) followed by `Result.body`.
"""

from __future__ import annotations

import msgspec

from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.store.lazy_response import LazyResponse


class Result(msgspec.Struct, frozen=True, gc=False):
    """The etcd store's result for a command or read: a revision, and a response without its header or an error."""

    revision: int
    """The store's revision after the request, for the response header."""
    body: bytes
    """The encoded fields of the response except the header. Empty if `error` is set."""
    error: EtcdError | None = None
    lazy_response: LazyResponse | None = None
    """If set, the body is not encoded yet. The responding node encodes it with `EtcdStore.build_response`."""

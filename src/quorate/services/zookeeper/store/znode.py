"""The in-memory representation of a znode.

It has its own module because `tree` is compiled to native code and this class cannot be (see
`quorate.compilation.modules`).
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

Preimage: TypeAlias = tuple[bytes, bytes, bytes]
"""A znode's (data buffer, stat, ACL) from before a change, kept for a rollback or an open snapshot."""


class Znode(msgspec.Struct, gc=False):
    """A node of the ZooKeeper tree, with its data, stat and ACL stored in wire format, and its children.

    `data_buffer + stat` is the body of a getData reply, and `acl + stat` is the body of a getACL reply.
    """

    data_buffer: bytes
    """The data as a Jute buffer: a 4-byte length (-1 for null) followed by the bytes."""
    stat: bytes
    """The 68 bytes of `protocol.STAT`."""
    children: dict[bytes, Znode]
    """The children by name, or `NO_CHILDREN` for a leaf."""
    acl: bytes
    """The encoded vector of ACL entries, which is shared between znodes."""


class _NoChildren(dict[bytes, Znode]):
    """The empty children dict that all leaf znodes share, which rejects assignments.

    It is a `dict` subclass rather than a mapping proxy because compiled code checks the type.
    """

    def __setitem__(self, name: bytes, child: Znode) -> None:
        raise TypeError("NO_CHILDREN is shared: give the znode its own dict before adding a child")


NO_CHILDREN: Final = _NoChildren()
"""Shared by all leaves, and always empty."""

"""A znode as the tree holds it.

A module of its own, because `tree` is compiled and this class cannot be (`compilation.modules`).
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

Preimage: TypeAlias = tuple[bytes, bytes, bytes]
"""(data buffer, stat, acl) of a znode."""


class Znode(msgspec.Struct, gc=False):
    """`data_buffer + stat` is the body of a getData reply, `acl + stat` that of getACL."""

    data_buffer: bytes
    """The data as a jute buffer: 4 bytes of length (-1 for null) and the bytes."""
    stat: bytes
    """The 68 bytes of `protocol.STAT`."""
    children: dict[bytes, Znode]
    """By name; NO_CHILDREN where there are none."""
    acl: bytes
    """A jute vector of ACL, shared between znodes."""


class _NoChildren(dict[bytes, Znode]):
    """A dict, and no proxy of one: machine code looks."""

    def __setitem__(self, name: bytes, child: Znode) -> None:
        raise TypeError("a leaf gets a dict of its own with its first child")


NO_CHILDREN: Final = _NoChildren()
"""Shared by all leaves, and always empty."""

"""The in-memory representation of a znode, and ZooKeeper's rules for its path and name.

`Znode` is not in `tree` because that module is compiled to native code and this class cannot be (see
`quorate.common.compilation.modules`).

Paths in the tree were validated when they were created, so only new names and paths that were not found need to be
checked.

Source: PathUtils.validatePath of ZooKeeper 3.8. It examines UTF-16 code units and rejects surrogates, so characters
outside the Basic Multilingual Plane are invalid.
"""

from __future__ import annotations

import re
from typing import Final, TypeAlias

import msgspec

# Byte offsets in `Znode.stat`. They are integers instead of slice objects, so that compiled code inlines them. A zxid
# is big-endian and not negative, so its bytes compare like its value.
CZXID_END: Final = 8
OWNER_START: Final = 44
OWNER_END: Final = 52
DATA_LENGTH_START: Final = 52
DATA_LENGTH_END: Final = 56
PZXID_START: Final = 60

# Indexes into the result of `STAT.unpack`.
CZXID_INDEX: Final = 0
MZXID_INDEX: Final = 1
VERSION_INDEX: Final = 4
AVERSION_INDEX: Final = 6
PZXID_INDEX: Final = 10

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

MAX_PATH_BYTES: Final = 4_096
"""ZooKeeper limits only the request size, but a path with half a million components would be slow to traverse."""

_PLAIN_NAME: Final = re.compile(rb"(?!\.\.?\Z)[ -.0-~]+")
"""Matches printable ASCII without `/`, except for the names `.` and `..`."""

_INVALID_CHARACTER: Final = re.compile("[\0-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff\U00010000-\U0010ffff]")


def is_valid_name(name: bytes) -> bool:
    """Return whether a path component, which has no slashes, is a valid znode name."""
    return _PLAIN_NAME.fullmatch(name) is not None or (name not in (b"", b".", b"..") and _has_valid_characters(name))


def is_valid_path(path: bytes) -> bool:
    """Return whether `path` is a valid absolute znode path."""
    if path == b"/":
        return True
    # This is much faster than validating each component.
    if not path.startswith(b"/") or path.endswith((b"/", b"/.", b"/..")) or len(path) > MAX_PATH_BYTES:
        return False
    return not (b"//" in path or b"/./" in path or b"/../" in path) and _has_valid_characters(path)


def _has_valid_characters(text: bytes) -> bool:
    try:
        decoded = text.decode()
    except UnicodeDecodeError:
        return False
    return (decoded.isascii() and decoded.isprintable()) or _INVALID_CHARACTER.search(decoded) is None

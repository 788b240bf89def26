"""A ZooKeeper session's replicated id, timeout, password and owning node, and the allowed range of timeouts."""

from __future__ import annotations

from typing import Final

import msgspec

NO_OWNER: Final = -1
"""The owner of an imported session, until its client connects."""


class Session(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The replicated state of a ZooKeeper session: its id, timeout, password and the node that owns it.

    It is immutable because a snapshot in progress may refer to it. Its ephemeral znodes are listed in
    `ZnodeTree.ephemerals`.
    """

    session_id: int
    timeout_ms: int
    password: bytes
    owner: int
    """The node that the client is, or was last, connected to."""
    epoch: int
    """The session epoch, which is the zxid of the last command that opened, attached or fenced the session."""

"""A model of one credential, which says when a node must refuse callers that lack it.

It knows only what an operator does: each process's setting, the members, and when a node has become ready. It reads no
report and no replicated flag.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection


class Setting(enum.Enum):
    """What a node's configuration says about the credential."""

    ABSENT = enum.auto()
    REQUIRED = enum.auto()
    OPTIONAL = enum.auto()
    """The node can check the credential, and lists it in `optional_credentials`."""
    OPTIONAL_AND_ABSENT = enum.auto()


class CredentialModel:
    """Tracks whether the cluster certainly requires the credential, and which nodes have never served without it."""

    def __init__(self, founders: Collection[int], requiring_founders: Collection[int]) -> None:
        self.is_required = False
        self._members = {*founders}
        """The members that have a say."""
        self._known = defaultdict[int, set[Setting]](lambda: {Setting.ABSENT})
        """The settings that the cluster may have on record for each node."""
        self._stricter_peers = {node: {*requiring_founders} - {node} for node in founders}
        """For each node, the peers that have required the credential ever since its data directory was created."""

    def on_start(self, node: int, setting: Setting, *, is_new: bool) -> None:
        """Record the start of a process. `is_new` says that it will join with an empty data directory."""
        self._known[node].add(setting)
        if is_new:
            self._stricter_peers[node] = {peer for peer in self._members - {node} if self._requires(peer)}
        if setting is not Setting.REQUIRED:
            self._forget_peer(node)
        self._update()

    def on_ready(self, node: int, setting: Setting) -> None:
        self._known[node] = {setting}
        self._update()

    def on_members(self, members: Collection[int]) -> None:
        for node in self._members.difference(members):
            self._known[node].add(Setting.ABSENT)
            self._forget_peer(node)
        self._members = {*members}
        self._update()

    def stricter_peers(self, node: int) -> Collection[int]:
        """Return the peers because of which the node must refuse, since it has never served without the credential."""
        return self._stricter_peers.get(node, ())

    def _requires(self, node: int) -> bool:
        return self._known[node] == {Setting.REQUIRED}

    def _forget_peer(self, node: int) -> None:
        for peers in self._stricter_peers.values():
            peers.discard(node)

    def _update(self) -> None:
        if all(map(self._requires, self._members)):
            self.is_required = True
        elif all(self._known[node] & {Setting.OPTIONAL, Setting.OPTIONAL_AND_ABSENT} for node in self._members):
            self.is_required = False

"""The interface through which request handlers check the caller's permissions."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from quorate.services.consul.errors import PermissionDeniedError

Resource: TypeAlias = Literal["key", "session", "node", "service", "agent", "event", "operator", "acl"]
Access: TypeAlias = Literal["read", "list", "write"]
END_OF_NAMES: Final = b"\xff"
"""This sorts after all UTF-8 text."""


class Authorizer:
    """The permissions of one caller. This base class allows everything, as when ACLs are disabled."""

    is_read_only = False
    """Whether the caller has write access to nothing at all."""

    def allows(self, resource: Resource, name: str, access: Access) -> bool:
        """Return whether the caller has `access` to the named resource. `operator` and `acl` have the name ""."""
        return True

    def allows_prefix(self, resource: Resource, prefix: str, access: Access) -> bool:
        """Return whether the caller has `access` to every name that starts with `prefix`."""
        return True

    def next_change(self, resource: Resource, name: bytes) -> bytes:
        """Return a UTF-8 name above `name`, below which the rules for `name` apply too. It may be `END_OF_NAMES`."""
        return END_OF_NAMES

    def require(self, resource: Resource, name: str, access: Access) -> None:
        """Raise `PermissionDeniedError` unless `allows` is true."""
        if not self.allows(resource, name, access):
            raise PermissionDeniedError(resource, name, access)

    def require_prefix(self, resource: Resource, prefix: str, access: Access) -> None:
        """Raise `PermissionDeniedError` unless `allows_prefix` is true."""
        if not self.allows_prefix(resource, prefix, access):
            raise PermissionDeniedError(resource, prefix, access)


class ResultFilter:
    """Decides which items of one result the caller may read, and records whether any was left out.

    The caller learns that from a header. Ask this filter before testing an item against `filter` or `node-meta`, or the
    header would reveal the contents of hidden items.
    """

    def __init__(self, authorizer: Authorizer) -> None:
        self.is_filtered = False
        self._authorizer = authorizer

    def can_read(self, resource: Resource, name: str) -> bool:
        if self._authorizer.allows(resource, name, "read"):
            return True
        self.is_filtered = True
        return False


ALLOW_ALL: Final = Authorizer()

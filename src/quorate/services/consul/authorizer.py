"""The interface through which request handlers check the caller's permissions."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from quorate.services.consul.errors import PERMISSION_DENIED, ConsulError

Resource: TypeAlias = Literal["key", "session", "node", "service", "agent", "event", "operator", "acl"]
Access: TypeAlias = Literal["read", "list", "write"]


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

    def require(self, resource: Resource, name: str, access: Access) -> None:
        """Raise `ConsulError` with status 403 unless `allows` is true."""
        if not self.allows(resource, name, access):
            raise ConsulError(403, PERMISSION_DENIED)

    def require_prefix(self, resource: Resource, prefix: str, access: Access) -> None:
        """Raise `ConsulError` with status 403 unless `allows_prefix` is true."""
        if not self.allows_prefix(resource, prefix, access):
            raise ConsulError(403, PERMISSION_DENIED)


ALLOW_ALL: Final = Authorizer()

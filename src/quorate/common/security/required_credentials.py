"""Names the credentials that a cluster can require, and tells a node's frontends which ones are in force.

A name has the form `LISTENER.KIND`. The names are stored in the cluster group, and appear in the setting
`optional_credentials`, so they never change. `quorate.node.security.credential_rule` decides which are required.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

ADMIN_LOGIN: Final = "admin.login"
"""An operator's or observer's certificate or token."""
CONSUL_ACL: Final = "consul.acl"
CONSUL_TOKEN: Final = "consul.token"
"""Consul's ACLs with the default policy `deny`."""
ETCD_USER: Final = "etcd.user"
OBJECTS_TOKEN: Final = "objects.token"
ZOOKEEPER_LOGIN: Final = "zookeeper.login"


def certificate_on(listener: str) -> str:
    """Return the name of the client certificate on a listener."""
    return f"{listener}.certificate"


def listener_of(credential: str) -> str:
    return credential.partition(".")[0]


@dataclass(slots=True)
class RequiredCredentials:
    """The credentials that a node requires at the moment. The node updates this object, and its frontends read it."""

    names: frozenset[str] = frozenset()
    """The node's own configuration may lack these."""
    waived: frozenset[str] = frozenset()
    """The credentials in `optional_credentials` that are not in `names`. Callers may omit them, even if configured."""
    open_listeners: frozenset[str] = frozenset()
    """The listeners that `optional_credentials` or `insecure` names."""
    callbacks: set[Callable[[], None]] = field(default_factory=set)
    """Called by `update`, so before the node handles another request."""

    def update(self, names: frozenset[str], waived: frozenset[str]) -> None:
        self.names, self.waived = names, waived
        for callback in self.callbacks:
            callback()

"""The list of all attacks that `hostile.py` can run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from attacks import admin, connections, consul, etcd, http2, json_gateway, objects, zookeeper
from attacks.target import AttackTarget


@dataclass(frozen=True)
class Attack:
    """An attack function, with the service and TLS setting of the cluster that it needs."""

    service: str
    """The service that the attacked cluster runs."""
    run: Callable[[AttackTarget], None]
    tls: bool = False
    """Whether client connections use TLS."""
    acls: bool = False
    """Whether Consul's ACLs deny by default. The anonymous token then has access only to the bystanders' keys."""

    @property
    def name(self) -> str:
        """Return the command-line name, which is derived from the service and the function name."""
        return f"{self.service}-{self.run.__name__.replace('_', '-')}"


ATTACKS = (
    *(Attack("etcd", run) for run in (*etcd.ATTACKS, *http2.ATTACKS, *json_gateway.ATTACKS, *connections.ATTACKS)),
    *(Attack("etcd", run, tls=True) for run in connections.TLS_ATTACKS),
    *(Attack("zookeeper", run) for run in (*zookeeper.ATTACKS, *connections.ATTACKS)),
    *(Attack("objects", run) for run in (etcd.nothing, *objects.ATTACKS, *admin.ATTACKS, *connections.ATTACKS[::3])),
    *(Attack("consul", run) for run in (etcd.nothing, *consul.ATTACKS)),
    *(Attack("consul", run, acls=True) for run in consul.ACL_ATTACKS),
)

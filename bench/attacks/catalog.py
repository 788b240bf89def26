"""All attacks, by name."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from attacks import admin, connections, etcd, http2, json_gateway, objects, zookeeper
from attacks.target import Target


@dataclass(frozen=True)
class Attack:
    service: str
    """What the nodes serve that it meets."""
    run: Callable[[Target], None]
    tls: bool = False
    """The nodes' clients speak TLS."""

    @property
    def name(self) -> str:
        """Of the function."""
        return f"{self.service}-{self.run.__name__.replace('_', '-')}"


ATTACKS = (
    *(Attack("etcd", run) for run in (*etcd.ATTACKS, *http2.ATTACKS, *json_gateway.ATTACKS, *connections.ATTACKS)),
    *(Attack("etcd", run, tls=True) for run in connections.TLS_ATTACKS),
    *(Attack("zookeeper", run) for run in (*zookeeper.ATTACKS, *connections.ATTACKS)),
    *(Attack("objects", run) for run in (etcd.nothing, *objects.ATTACKS, *admin.ATTACKS, *connections.ATTACKS[::3])),
)

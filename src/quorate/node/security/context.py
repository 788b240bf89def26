"""All that keeps strangers out of a node: certificates, the cluster's secret, operators' tokens, and the audit log."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorate.net.tls.credentials import Credentials
from quorate.node.config.config import NodeConfig
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Gate
from quorate.node.security.tls_reloader import TlsFiles, open_tls, read_secret

LOOK_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Guards:
    """Of one node."""

    gate: Gate
    tls: Mapping[str, TlsFiles] = field(default_factory=dict)
    """Of each listener that speaks it."""
    secret: bytes | None = None
    """What all nodes of the cluster know, if they have one."""
    audit: AuditLog | None = None

    @classmethod
    def post(cls, config: NodeConfig, wall_ms: Callable[[], int] | None = None) -> Guards:
        """As the settings say.  `wall_ms` is for an audit log.  Raises OSError that names the setting."""
        tls, secret, gate = open_tls(config), read_secret(config), Gate(config)
        audit = AuditLog(config, wall_ms) if wall_ms is not None else None
        if audit is not None:
            for listener, files in tls.items():
                files.credentials.turned_away = partial(audit.turn_away, listener)
        return cls(gate, tls, secret, audit)

    def credentials(self, listener: str) -> Credentials | None:
        """None where it speaks in the clear."""
        files = self.tls.get(listener)
        return files.credentials if files is not None else None

    async def keep_fresh(self, asked: asyncio.Event) -> None:
        """Use renewed certificates and tokens within seconds, and at once where it is `asked`.  Never returns."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asked.wait(), LOOK_INTERVAL_S)
            self.gate.refresh()
            for files in self.tls.values():
                files.refresh(always=asked.is_set())
            asked.clear()

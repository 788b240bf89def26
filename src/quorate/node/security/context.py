"""Builds a node's authorizer, TLS contexts, cluster secret and audit log, and reloads certificates and tokens."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.admin import CrlStatus
from quorate.node.config.config import NodeConfig
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Authorizer
from quorate.node.security.crl_file import CrlFile
from quorate.node.security.tls_reloader import TlsFiles, load_tls_files, read_secret
from quorate.services.registry import SERVICES
from quorate.storage.disk.api import Disk

RELOAD_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class SecurityContext:
    """Holds a node's admin authorizer, TLS files, shared cluster secret and audit log."""

    authorizer: Authorizer
    tls: dict[str, TlsFiles] = field(default_factory=dict)
    """The TLS files of each listener that uses TLS. Those of a service that is enabled later are added on first use."""
    secret: bytes | None = None
    """The secret that all nodes of the cluster share, if one is configured."""
    audit: AuditLog | None = None
    config: NodeConfig | None = None
    """The source of the TLS settings. Without it, every listener uses plaintext."""
    disk: Disk | None = None
    """The data directory, which keeps a copy of each revocation list. It is set if `config` is."""
    crls: dict[Path, CrlFile] = field(default_factory=dict)
    """The revocation lists by path. Listeners with the same `tls.crl` share one."""

    @classmethod
    def from_config(cls, config: NodeConfig, disk: Disk, wall_ms: Callable[[], int] | None = None) -> SecurityContext:
        """Load all configured files. An audit log is created only if `wall_ms` is given.

        Raises OSError, naming the setting, if a file is unusable.
        """
        tls = {name: load_tls_files(config, name) for name in (*config.services, "peer", "admin")}
        secret, authorizer = read_secret(config), Authorizer(config)
        context = cls(authorizer, {}, secret, AuditLog(config, wall_ms) if wall_ms is not None else None, config, disk)
        for listener, files in tls.items():
            context._add(listener, files)
        return context

    def credentials(self, listener: str) -> TlsCredentials | None:
        """Return a listener's TLS credentials, or None if it uses plaintext. Raises OSError if a file is unusable."""
        if self.config is not None and listener in SERVICES and listener not in self.tls:
            self._add(listener, load_tls_files(self.config, listener))
        return self.tls[listener].credentials if listener in self.tls else None

    def has_data_certificate(self) -> bool:
        """Return whether this node presents a data node's certificate to its peers. A reload can change that."""
        if "peer" not in self.tls:
            return False
        from quorate.common.security.ca import identity_of  # slow to import, and most nodes do not use TLS

        identity = identity_of(self.tls["peer"].loaded.chain[0])
        return identity is not None and identity.kind == "data-node"

    async def preload_credentials(self, service: str) -> None:
        """Load a service's TLS files in a thread, so that `credentials` does not block. Raises OSError as it does."""
        if self.config is not None and service not in self.tls:
            files = await asyncio.to_thread(load_tls_files, self.config, service)
            # A listener may have received other credentials meanwhile, and those must stay the ones that are reloaded.
            if service not in self.tls:
                self._add(service, files)

    def _add(self, listener: str, files: TlsFiles | None) -> None:
        if files is None:
            return
        if self.config is not None and (tls := self.config.tls_for(listener)) is not None and tls.crl is not None:
            if tls.crl not in self.crls:
                assert self.disk is not None
                self.crls[tls.crl] = CrlFile(tls.crl, self.config, self.disk)
            self.crls[tls.crl].enforce(files)
        self.tls[listener] = files
        if self.audit is not None:
            files.credentials.on_rejected = partial(self.audit.record_rejected_connection, listener)

    def crl_status(self) -> dict[str, CrlStatus]:
        """Describe the revocation list of each listener that has one."""
        return {listener: crl.status() for crl in self.crls.values() for listener in crl.listeners}

    def reload(self, *, force: bool = True) -> list[str]:
        """Reload the TLS files and tokens, and return the errors. Without `force`, skip unchanged TLS files."""
        errors = self.authorizer.refresh()
        # The lists come first, so that a revoked certificate is refused. A list that omits a CA is accepted only once
        # no listener trusts that CA any more, so a refused list gets another attempt after the certificates.
        should_retry = False
        for crl in self.crls.values():
            should_retry |= bool(crl.refresh(force=force, logs_error=False))
        for files in self.tls.values():
            previous = files.loaded
            errors.append(files.refresh(force=force))
            should_retry |= files.loaded is not previous
        errors += [crl.refresh(force=True) for crl in self.crls.values() if crl.error and should_retry]
        return [error for error in errors if error]

    async def reload_forever(self, reload_event: asyncio.Event) -> None:
        """Reload certificates and tokens every few seconds, and immediately when `reload_event` is set.

        Runs until cancelled.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(reload_event.wait(), RELOAD_INTERVAL_S)
            self.reload(force=reload_event.is_set())
            reload_event.clear()

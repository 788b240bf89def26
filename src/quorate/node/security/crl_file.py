"""Loads the revocation list that `tls.crl` names, and reloads it when it changes.

The list is reloaded independently of the certificates. Otherwise an unusable certificate would delay a revocation, and
an unusable list would keep a removed CA trusted.

Listeners can have different CAs and share one file, so any CA in the node's TLS settings may sign a list.

A stale file must not undo a revocation, even across a restart. The node therefore keeps a copy of the list in force in
its data directory, and compares the file with that copy when it starts.
"""

from __future__ import annotations

import contextlib
import logging
import time
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.admin import CrlStatus
from quorate.node.config.config import NodeConfig
from quorate.node.security.tls_reloader import stat_files
from quorate.storage.datadir.atomic_rename import replace_file
from quorate.storage.disk.api import Disk

if TYPE_CHECKING:
    from quorate.common.security.revocation import RevocationList

_log = logging.getLogger(__name__)


class CrlFile:
    """The last usable revocation list in a file, and the listeners that enforce it."""

    def __init__(self, path: Path, config: NodeConfig, disk: Disk) -> None:
        """Load the list. Raises OSError, naming the setting, if it is unusable or would undo a revocation."""
        self._path, self._disk = path, disk
        self._copy_path = config.data / f"crl-{zlib.crc32(bytes(path.absolute())):08x}.accepted"
        sections = [tls for tls in (config.tls, *config.tls_overrides.values()) if tls is not None]
        # The file of `cert` can include the intermediate CA that issues the cluster's certificates.
        self._ca_paths = sorted({file for tls in sections for file in (tls.ca, tls.client_ca, tls.cert) if file})
        self._file_stats = stat_files([path, *self._ca_paths])
        self._list = self._load(None)
        self._save_copy()
        self._error = ""
        self.listeners: dict[str, TlsCredentials] = {}

    def enforce(self, listener: str, credentials: TlsCredentials) -> None:
        """Make a listener reject the certificates in this list and in its later versions."""
        self.listeners[listener] = credentials
        credentials.update_revocations(self._list.rejection_reason)

    def refresh(self, *, force: bool = False) -> str:
        """Reload the list if it or a CA has changed, or if `force` is set.

        If it is unusable, keep the old one, and log and return the error. Otherwise return an empty string.
        """
        file_stats = stat_files([self._path, *self._ca_paths])
        if file_stats == self._file_stats and not force:
            return ""
        self._file_stats = file_stats
        try:
            self._list, self._error = self._load(self._list), ""
        except OSError as error:
            _log.error("cannot reload the revocation list, keeping the previous one: %s", error)
            self._error = str(error)
            return self._error
        _log.info("reloaded the revocation list %s, revoked certificates: %d", self._path, self._list.count)
        for credentials in self.listeners.values():
            credentials.update_revocations(self._list.rejection_reason)
        self._save_copy()
        return ""

    def status(self) -> CrlStatus:
        """Describe the list in force, for the node's status."""
        return CrlStatus(
            digest=self._list.digest,
            revoked=self._list.count,
            next_update_s=self._list.next_update_s,
            error=self._error,
        )

    def _load(self, previous: RevocationList | None) -> RevocationList:
        from cryptography import x509  # slow to import, and most nodes do not use TLS

        from quorate.common.security.revocation import RevocationList, RevocationListError

        authorities: list[x509.Certificate] = []
        for path in self._ca_paths:
            with contextlib.suppress(OSError, ValueError):  # `TlsFiles` reports it if a listener uses the file.
                authorities += x509.load_pem_x509_certificates(path.read_bytes())
        try:
            revocations = RevocationList(self._path, authorities)
            dropped = (
                self._check_against_copy(revocations)
                if previous is None
                else revocations.check_replaces(previous.lists)
            )
        except RevocationListError as error:
            raise OSError(f"tls.crl: {error}") from error
        if dropped:
            _log.warning("the revocation list %s no longer revokes %d of its previous entries", self._path, dropped)
        if revocations.next_update_s is not None and revocations.next_update_s < time.time():
            _log.warning("the revocation list %s is past its next-update time, but still applies", self._path)
        return revocations

    def _check_against_copy(self, revocations: RevocationList) -> int:
        """Call `check_replaces` with the list that was in force before this node started, if there was one."""
        from quorate.common.security.revocation import RevocationListError, parse_lists

        if not self._disk.exists(self._copy_path.name):
            return 0
        try:
            return revocations.check_replaces(parse_lists(self._copy_path, self._disk.read(self._copy_path.name)))
        except OSError as error:
            raise RevocationListError(
                f"{error}. Install the newest list, or delete {self._copy_path} to accept {self._path} as it is"
            ) from error

    def _save_copy(self) -> None:
        """Save the list in force if it has changed. A failure is only logged, so a full disk delays no revocation."""
        name, content = self._copy_path.name, self._list.content
        try:
            if not self._disk.exists(name) or self._disk.read(name) != content:
                replace_file(self._disk, name, content)
        except OSError as error:
            _log.warning("cannot save %s, so a restart may accept an older revocation list: %s", self._copy_path, error)

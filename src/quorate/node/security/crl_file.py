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
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.common.user_files import read_bytes
from quorate.net.wire.admin import CrlStatus
from quorate.node.config.config import NodeConfig
from quorate.node.security.tls_reloader import TlsFiles, stat_files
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
        self.listeners: dict[str, TlsFiles] = {}
        self._list = self._load(None)
        self._save_copy()
        self.error = ""
        """Why the current content of the file is refused, if it is."""

    def enforce(self, files: TlsFiles) -> None:
        """Make a listener reject the certificates in this list and in its later versions.

        Raises OSError if the listener's own certificate is one of them.
        """
        files.credentials.update_revocations(self._list.rejection_reason)
        files.check_not_revoked(files.loaded)
        self.listeners[files.listener] = files

    def refresh(self, *, force: bool = False, logs_error: bool = True) -> str:
        """Reload the list if it or a CA has changed, or if `force` is set.

        If it is unusable, keep the old one, and log and return the error. Otherwise return an empty string.
        """
        file_stats = stat_files([self._path, *self._ca_paths])
        if file_stats == self._file_stats and not force:
            return ""
        self._file_stats = file_stats
        try:
            self._list, self.error = self._load(self._list), ""
        except OSError as error:
            if logs_error:
                _log.error("cannot reload the revocation list, keeping the previous one: %s", error)
            self.error = str(error)
            return self.error
        _log.info("reloaded the revocation list %s, revoked certificates: %d", self._path, self._list.count)
        for files in self.listeners.values():
            files.credentials.update_revocations(self._list.rejection_reason)
        self._save_copy()
        return ""

    def status(self) -> CrlStatus:
        """Describe the list in force, for the node's status."""
        return CrlStatus(
            digest=self._list.digest,
            revoked=self._list.count,
            next_update_s=self._list.next_update_s,
            error=self.error,
        )

    def _load(self, previous: RevocationList | None) -> RevocationList:
        from cryptography import x509  # slow to import, and most nodes do not use TLS

        from quorate.common.security.revocation import RevocationList, RevocationListError

        authorities: list[x509.Certificate] = []
        for path in self._ca_paths:
            with contextlib.suppress(OSError, ValueError):  # `TlsFiles` reports it if a listener uses the file.
                authorities += x509.load_pem_x509_certificates(read_bytes(path))
        # A listener that has refused its new files still trusts the previous CAs, so their revocations must stay.
        for files in self.listeners.values():
            authorities += files.loaded.authorities + files.loaded.issuers
        try:
            revocations = RevocationList(self._path, authorities)
            dropped = (
                self._check_against_copy(revocations)
                if previous is None
                else revocations.check_replaces(previous.lists)
            )
        except RevocationListError as error:
            raise OSError(f"tls.crl: {error}") from error
        # An outdated list is better than none, and must not delay a revocation, so only a useless one is refused.
        adds_nothing = previous is not None and not previous.is_outdated() and revocations.entries <= previous.entries
        if adds_nothing and revocations.is_outdated():
            raise OSError(f"tls.crl: {self._path} is past its next-update time: install the CA's newest list")
        if dropped:
            _log.warning("the revocation list %s no longer revokes %d of its previous entries", self._path, dropped)
        if revocations.is_outdated():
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

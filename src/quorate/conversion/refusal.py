"""Refuses a data directory of formats 3 to 15, with the commands that move its data through a backup."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from quorate.common.docs_links import docs_link
from quorate.common.runtime import format_version
from quorate.conversion.directory import CONVERTIBLE_FORMAT, old_identity

_COMMITS: Final = MappingProxyType(
    {3: "8b94893, a9374b5 or 5652e788", **dict.fromkeys(range(4, 10), "5652e788"), 15: "6a764fd7"}
)
_UNUSED_PEER: Final = "127.0.0.1:1"
"""The peer address of `quorate.Server`."""


def check_convertible(
    identity_file: bytes, settings: Mapping[str, Any], config_file: Path | None = None, token_file: Path | None = None
) -> None:
    """Raise `UnknownFormatError` unless the old directory with this identity file can be converted in place.

    Args:
        identity_file: The content of the file, which has raised `OldDirectoryError`.
        settings: The node's settings, of any release, as far as they are known.
        config_file: The file that has these settings.
        token_file: The operator's token. If it exists, it replaces the one in the settings, which may have moved.
    """
    identity = old_identity(identity_file)
    version, node = identity["format"], identity["node"]
    if version not in _COMMITS:
        format_version.check("the data directory", version, CONVERTIBLE_FORMAT, *format_version.runnable())
        return
    admin, listen, tls = (each if type(each) is dict else {} for each in map(settings.get, ("admin", "listen", "tls")))
    peer = identity["addresses"].get(str(node), _UNUSED_PEER)
    peer = "127.0.0.1:3181" if peer == _UNUSED_PEER else peer
    endpoint, directory = listen.get("admin"), (config_file or Path()).parent
    # A certificate is valid for the node's own host, and not for a wildcard.
    address = re.sub(r"^(0\.0\.0\.0|\[::\])(?=:)", peer.rpartition(":")[0], str(endpoint or "127.0.0.1:4181"))
    save = ["quorate", "snapshot", "save", "old.quorate", "--endpoint", address]
    if token_file is not None and token_file.exists():
        save += ["--token-file", str(token_file)]
    elif name := admin.get("operator_token_file") or admin.get("operators"):
        save += ["--token-file", str(directory / str(name))]
    if ca := tls.get("ca"):
        save += ["--ca", str(directory / str(ca)), "--cert", "OPERATOR.pem", "--key", "OPERATOR.key"]
    restore = ["quorate", "snapshot", "restore", "old.quorate", "--data", "restored", "--node", node, "--peer", peer]
    if config_file is not None:
        restore += ["--config", config_file]
    how = "as before" if endpoint or config_file else "with an admin port (for an embedded node, see the page below)"
    raise format_version.UnknownFormatError(
        f"the data directory has format {version}, which this release opens through a backup. Nothing was changed.\n"
        f"With the release that wrote it (commit {_COMMITS[version]}), start the cluster {how}, and run:"
        f"\n\n  {shlex.join(map(str, save))}\n\n"
        f"Stop that cluster. Then run, with this release:\n\n  {shlex.join(map(str, restore))}\n\n"
        f"It prints how to start the new cluster (see {docs_link('operations/upgrade.md#data-of-formats-before-26')})"
    )

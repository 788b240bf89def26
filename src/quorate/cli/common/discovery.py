"""Finds the addresses and admin tokens of the local cluster in `./quorate-data`, so commands need no options."""

from __future__ import annotations

from pathlib import Path
from typing import Final

DEFAULT_DATA_DIR: Final = Path("quorate-data")
"""The default data directory of `quorate up`."""
OPERATORS_FILE: Final = "operators"
OBSERVERS_FILE: Final = "observers"
"""The names of the token files in the cluster directory. Each holds one token."""


def local_endpoints(listener: str) -> tuple[str, ...]:
    """Return the "host:port" address of `listener` for each node in `./quorate-data`.

    `listener` is a key in the `[listen]` section. The result is empty if there is no local cluster, or if it neither
    runs that service nor was given a port for it.
    """
    files = sorted(DEFAULT_DATA_DIR.glob("node-*/node.toml"))
    if not files:
        return ()
    import tomllib  # slow to import, and usually not needed

    endpoints = []
    for file in files:
        try:
            listen = tomllib.loads(file.read_text())["listen"]
            if listener not in listen:
                return ()
            endpoints.append(str(listen[listener]))
        except (OSError, ValueError, LookupError, TypeError):
            continue  # the file is incomplete or is not a node configuration
    return tuple(endpoints)


def read_tokens(directory: Path) -> tuple[str, str]:
    """Return the observer token and the operator token of a local cluster. An unreadable token is empty."""
    return _read_token(directory / OBSERVERS_FILE), _read_token(directory / OPERATORS_FILE)


def _read_token(file: Path) -> str:
    try:
        return file.read_text().strip()
    except (OSError, ValueError):
        return ""

"""Finds the addresses and admin tokens of the local cluster in the current directory, so commands need no options."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from quorate.common.platforms import IS_POSIX
from quorate.common.user_files import read_text

DEFAULT_DATA_DIR: Final = Path("quorate-data")
"""The default data directory of `quorate up`."""
OPERATORS_FILE: Final = "operators"
OBSERVERS_FILE: Final = "observers"
"""The names of the token files in the cluster directory. Each holds one token."""
LOCK_FILE: Final = "up.lock"
"""The file that a running `quorate up` or `quorate serve` locks. It holds that process's ID."""


def local_cluster_dir() -> Path:
    """Return the directory of the cluster that commands use by default.

    This is `./quorate-data`, unless no cluster is running there and `quorate serve` is running one in `./NAME-data`.
    """
    running = [file.parent for file in sorted(Path().glob(f"*-data/{LOCK_FILE}")) if _is_holder_running(file)]
    return running[0] if len(running) == 1 else DEFAULT_DATA_DIR


def _is_holder_running(lock_file: Path) -> bool:
    if not IS_POSIX:
        return False  # No cluster runs on Windows, and signal 0 is Ctrl-C there.
    # Testing the lock itself would take it for a moment, and could make a cluster fail to start.
    try:
        os.kill(int(read_text(lock_file)), 0)
    except OSError, ValueError, OverflowError:
        return False
    return True


def local_endpoints(listener: str, directory: Path = DEFAULT_DATA_DIR) -> tuple[str, ...]:
    """Return the "host:port" address of `listener` for each node of the local cluster in `directory`.

    `listener` is a key in the `[listen]` section. The result is empty if there is no local cluster, or if it neither
    runs that service nor was given a port for it.
    """
    files = sorted(directory.glob("node-*/node.toml"))
    if not files:
        return ()
    import tomllib  # slow to import, and usually not needed

    endpoints = []
    for file in files:
        try:
            settings = tomllib.loads(read_text(file))
            listen = settings["listen"]
            if settings.get("role") == "data" and listener not in ("peer", "admin", *settings["services"]):
                continue
            if listener not in listen:
                return ()
            endpoints.append(str(listen[listener]))
        except OSError, ValueError, LookupError, TypeError:
            continue  # the file is incomplete or is not a node configuration
    return tuple(endpoints)


def read_tokens(directory: Path) -> tuple[str, str]:
    """Return the observer token and the operator token of a local cluster. An unreadable token is empty."""
    return _read_token(directory / OBSERVERS_FILE), _read_token(directory / OPERATORS_FILE)


def _read_token(file: Path) -> str:
    try:
        return read_text(file).strip()
    except OSError, ValueError:
        return ""

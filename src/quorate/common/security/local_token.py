"""The operator token that a node without admin credentials writes to its data directory, for commands on its machine.

The node's refusal names the file. Any local program can listen on a free port and name the same file, so the token ends
with its node's admin addresses, and a command sends it nowhere else. Each start of the node replaces the token, so
one that was sent to the port while the node was down is worthless.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from quorate.common.security.ip_addresses import is_loopback
from quorate.common.user_files import read_text

LOCAL_TOKEN_FILE: Final = "operator.token"
_LOCALHOST: Final = frozenset({"localhost", "127.0.0.1"})


def write_local_token(data_dir: Path, addresses: Iterable[tuple[str, int]]) -> Path:
    """Write a new token for the admin listener with these addresses, and return the file. Raises OSError."""
    path = data_dir / LOCAL_TOKEN_FILE
    # The file is overwritten in place, which works on a full disk too.
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600), "w", encoding="utf-8") as file:
        path.chmod(0o600)
        file.write("@".join([secrets.token_hex(32), *(f"{host}:{port}" for host, port in addresses)]) + "\n")
        file.truncate()
    return path


def read_local_token(data_dir: Path, host: str, port: int) -> str:
    """Return the token for the listener at a loopback address, or "" if the directory has none. Raises OSError."""
    token = read_text(data_dir / LOCAL_TOKEN_FILE).strip()
    hosts = {host, "0.0.0.0", "::"} | (_LOCALHOST if host in _LOCALHOST else set())
    is_own = not {f"{each}:{port}" for each in hosts}.isdisjoint(token.split("@")[1:])
    return token if is_own and is_loopback(host) else ""

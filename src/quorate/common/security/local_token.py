"""The operator token that a node without admin credentials writes to its data directory, for commands on its machine.

The node's refusal names the file. Any local program can listen on a free port and name the same file, so the token ends
with its node's admin address, and a command sends it nowhere else. Each start of the node replaces the token, so one
that was sent to the port while the node was down is worthless.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Final

from quorate.common.security.ip_addresses import is_loopback
from quorate.common.user_files import read_text

LOCAL_TOKEN_FILE: Final = "operator.token"


def write_local_token(data_dir: Path, host: str, port: int) -> Path:
    """Write a new token for the admin listener at this address, and return the file. Raises OSError."""
    path = data_dir / LOCAL_TOKEN_FILE
    # The file is overwritten in place, which works on a full disk too.
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600), "w", encoding="utf-8") as file:
        file.write(f"{secrets.token_hex(32)}@{host}:{port}\n")
        file.truncate()
    return path


def read_local_token(data_dir: Path, host: str, port: int) -> str:
    """Return the token for the listener at a loopback address, or "" if the directory has none. Raises OSError."""
    token = read_text(data_dir / LOCAL_TOKEN_FILE).strip()
    own_host, _, own_port = token.partition("@")[2].rpartition(":")
    names = {host, own_host}
    is_same_host = len(names) == 1 or own_host in ("0.0.0.0", "::") or names == {"localhost", "127.0.0.1"}
    return token if is_loopback(host) and is_same_host and own_port == str(port) else ""

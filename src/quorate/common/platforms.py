"""Tells Linux and macOS from Windows, where only the clients, the laboratory and the in-memory test server run.

Those parts and `--help` import most of the package, so a module must not need a POSIX feature merely to be imported.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Final

IS_POSIX: Final = sys.platform != "win32" and find_spec("fcntl") is not None
"""Whether Python has file locks, resource limits, process groups and Unix signals."""

NEEDS_POSIX: Final = "needs Linux or macOS; on Windows, use WSL (https://learn.microsoft.com/windows/wsl/install)"
"""Completes an error message that starts with the name of a feature."""

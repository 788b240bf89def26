"""The configuration of the objects service."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from quorate.services.config import ServiceConfig
from quorate.services.settings import int_setting, path_setting


@dataclass(frozen=True, slots=True)
class ObjectsConfig(ServiceConfig):
    """The `[objects]` section: the user's object code and its resource limits. Use the same values on every node."""

    code: Path | None = path_setting("Python file", required="specify the Python file that defines the object classes")
    """The path of the Python file that defines the object classes. The service cannot run without it."""
    token_file: Path | None = path_setting("file with one token per line")
    """The path of a file of bearer tokens, with `TOKEN` or `NAME TOKEN` on each line. If set, callers must present one
    of the tokens. If unset, any client that can connect may call objects.
    """
    call_timeout_ms: int = int_setting(5_000, 100, 600_000)
    """Milliseconds that a method call may run. A call that takes longer is aborted, and its worker process is
    terminated.
    """
    max_memory_bytes: int = int_setting(1 << 30, 64 << 20, 1 << 40)
    """The memory limit, in bytes, of a worker process that runs the user's code."""
    idempotency_retention_s: int = int_setting(86_400, 1, 365 * 86_400)
    """Seconds for which the result of a request with an opaque `Idempotency-Key` is kept. A retry within this time
    receives the stored result instead of running again.
    """
    idempotency_cache_bytes: int = int_setting(256 << 20, 1 << 10, 1 << 40)
    """The memory budget, in bytes, for the stored results of opaque idempotency keys. While it is used up, requests
    with new opaque keys are rejected.
    """

    def caller_token_file(self) -> Path | None:
        return self.token_file

"""The configuration of the objects service."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from quorate.common.security.outbound_policy import NETWORK_RULE, AllowList
from quorate.common.security.required_credentials import OBJECTS_TOKEN
from quorate.services.config import ServiceConfig
from quorate.services.settings import host_names_setting, int_setting, path_setting

_ORIGIN: Final = re.compile(r"\*|[a-z][a-z0-9+.-]*://([\w.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?", re.ASCII | re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ObjectsConfig(ServiceConfig):
    """The `[objects]` section: the user's object code and its resource limits. Use the same values on every node."""

    code: Path | None = path_setting("Python file", required="specify the Python file that defines the object classes")
    """The path of the Python file that defines or imports the object classes, or a module name such as `shop.app`. A
    module is looked up next to the configuration file, in the current directory, and among the installed packages. The
    service cannot run without this setting.
    """
    token_file: Path | None = path_setting("file with one token per line")
    """The path of a file of bearer tokens, with `TOKEN` or `NAME TOKEN` on each line. If set, callers must present one
    of the tokens. Methods see NAME as `self.caller`.
    """
    call_timeout_ms: int = int_setting(5_000, 100, 600_000)
    """Milliseconds that a method call may run. A call that takes longer is aborted, and its worker process is
    terminated.
    """
    max_memory_bytes: int = int_setting(1 << 30, 64 << 20, 1 << 40)
    """The memory limit, in bytes, of a worker process that runs the user's code. On Linux, it includes reserved memory,
    and an allocation beyond it raises `MemoryError`. On macOS, a worker whose resident memory exceeds it is restarted.
    """
    idempotency_retention_s: int = int_setting(86_400, 1, 365 * 86_400)
    """Seconds for which the result of a request with an opaque `Idempotency-Key` is kept. A retry within this time
    receives the stored result instead of running again.
    """
    idempotency_cache_bytes: int = int_setting(256 << 20, 1 << 10, 1 << 40)
    """The memory budget, in bytes, for the stored results of opaque idempotency keys. One caller may use seven
    eighths of what the others leave free. Beyond that, its requests with new opaque keys are rejected. The results
    count against `limits.quota_bytes`, and may take at most half of it.
    """
    allowed_hosts: tuple[str, ...] = host_names_setting()
    """Additional host names, without ports, by which HTTP clients reach the service, such as that of a reverse proxy.
    To prevent DNS rebinding, requests for unknown names get status 421.
    If the list is empty, only the requests to a loopback address in `[listen]` are checked.
    """
    cors_origins: tuple[str, ...] = ()
    """The origins of the web pages that may call objects, such as `https://shop.example.com`, or `*` for all. An empty
    list turns CORS off.
    """
    cors_allow_credentials: bool = False
    """Whether those pages may send the browser's client certificate and cookies. Bearer tokens do not need this."""
    cors_max_age_s: int = int_setting(600, 0, 86_400)
    """Seconds for which a browser may cache the response to a CORS preflight request."""
    outbound_allow_list: tuple[str, ...] = ()
    """The hosts that outbound requests may go to: names, `*.domain` patterns, addresses and CIDR networks. If a name
    has a private or loopback address, list that too. An empty list allows every host that `[outbound]` allows.
    """
    secrets_dir: Path | None = path_setting("directory with one file per secret")
    """The path of the directory in which `quorate.Secret` names a file."""

    def problems(self) -> Iterator[tuple[str, object, str]]:
        if not all(_ORIGIN.fullmatch(origin) for origin in self.cors_origins):
            requirement = 'must list "*" or origins such as "https://shop.example.com", without a path or final slash'
            yield "objects.cors_origins", list(self.cors_origins), requirement
        if self.cors_allow_credentials and "*" in self.cors_origins:
            yield "objects.cors_allow_credentials", True, 'must be false if objects.cors_origins has "*"'
        try:
            AllowList(self.outbound_allow_list)
        except ValueError:
            requirement = f"must list addresses, networks or host names, without a scheme or port; {NETWORK_RULE}"
            yield "objects.outbound_allow_list", list(self.outbound_allow_list), requirement

    def credentials(self) -> tuple[str, ...]:
        return () if self.token_file is None else (OBJECTS_TOKEN,)

    def caller_token_file(self) -> Path | None:
        return self.token_file

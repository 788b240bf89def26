"""The configuration of the ZooKeeper service."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from quorate.common.security.required_credentials import ZOOKEEPER_LOGIN
from quorate.services.config import ServiceConfig
from quorate.services.settings import REDACTED, int_setting, path_setting, secret_setting

FOUR_LETTER_COMMANDS: Final = (
    "conf",
    "cons",
    "crst",
    "dirs",
    "dump",
    "envi",
    "gtmk",
    "hash",
    "isro",
    "mntr",
    "ruok",
    "srst",
    "srvr",
    "stat",
    "stmk",
    "wchc",
    "wchp",
    "wchs",
)
DEFAULT_FOUR_LETTER_COMMANDS: Final = ("conf", "dirs", "envi", "gtmk", "hash", "mntr", "ruok", "wchs")


@dataclass(frozen=True, slots=True)
class ZooKeeperConfig(ServiceConfig):
    """The `[zookeeper]` section: settings of the ZooKeeper service. Use the same values on every node.

    The default timeouts match ZooKeeper's.
    """

    min_session_timeout_ms: int = int_setting(4_000, 100, 86_400_000)
    """The minimum session timeout, in milliseconds. A client that requests less gets this value (ZooKeeper's
    `minSessionTimeout`).
    """
    max_session_timeout_ms: int = int_setting(40_000, 100, 86_400_000)
    """The maximum session timeout, in milliseconds. A client that requests more gets this value (ZooKeeper's
    `maxSessionTimeout`).
    """
    super_digest: str = secret_setting()
    """The `digest` identity that bypasses all ACLs, as `user:base64-sha1` (ZooKeeper's `superDigest`). The hash is
    that of `user:password`.
    """
    superusers: tuple[str, ...] = ()
    """The SASL users and certificate subjects that bypass all ACLs, such as `["sasl:admin", "x509:CN=ops,O=Example"]`.
    """
    require_authentication: tuple[str, ...] = ()
    """The schemes of which a client needs at least one before its first request: `sasl`, `x509` or `digest`
    (ZooKeeper's `enforce.auth.schemes`). `digest` keeps no attacker out, because it accepts every password.
    """
    sasl_users_file: Path | None = path_setting("file of SASL users")
    """The users for SASL DIGEST-MD5: a file with `NAME PASSWORD` on each line, or a ZooKeeper server's JAAS file. It is
    reloaded when it changes.
    """
    four_letter_commands: tuple[str, ...] = DEFAULT_FOUR_LETTER_COMMANDS
    """The four-letter commands that any client may run, or `*` for all (ZooKeeper's `4lw.commands.whitelist`). `srvr`
    and `isro` are always allowed. The default omits those that reveal znodes, sessions or clients, or change anything.
    With the default, `conf` omits the data directory. With any other list that allows it, `conf` shows the directory.
    Without `conf`, the `quorate` command cannot find the admin listener through the ZooKeeper port.
    """
    reconfig_enabled: bool = False
    """Whether superusers may change the cluster's members with `reconfig` (ZooKeeper's `reconfigEnabled`). It also
    adds the client addresses to `/zookeeper/config`, and Curator then connects to those.
    """

    def credentials(self) -> tuple[str, ...]:
        # Any password gives a digest.
        return (ZOOKEEPER_LOGIN,) if self.require_authentication and "digest" not in self.require_authentication else ()

    def required_schemes(self) -> tuple[str, ...]:
        return self.require_authentication

    def password_file(self) -> Path | None:
        return self.sasl_users_file

    def problems(self) -> Iterator[tuple[str, object, str]]:
        if self.super_digest and not re.fullmatch(r"[^:]*:[A-Za-z0-9+/]{27}=", self.super_digest):
            yield (
                "zookeeper.super_digest",
                REDACTED,
                "must be USER:HASH, where HASH is the output of "
                "`printf %s USER:PASSWORD | openssl sha1 -binary | base64`",
            )
        if not all(re.fullmatch(r"(sasl|x509):.+", name) for name in self.superusers):
            yield "zookeeper.superusers", [*self.superusers], "must be a list of sasl:USER and x509:SUBJECT"
        if not {*self.require_authentication} <= {"sasl", "x509", "digest"}:
            yield (
                "zookeeper.require_authentication",
                [*self.require_authentication],
                "must list the accepted schemes, out of sasl, x509 and digest",
            )
        if self.sasl_users_file is None and (
            "sasl" in self.require_authentication or any(name.startswith("sasl:") for name in self.superusers)
        ):
            yield "zookeeper.sasl_users_file", "", "must be set if require_authentication or superusers refers to sasl"
        for word in self.four_letter_commands:
            if word != "*" and word not in FOUR_LETTER_COMMANDS:
                yield "zookeeper.four_letter_commands", word, f"must be * or one of {', '.join(FOUR_LETTER_COMMANDS)}"
        if self.max_session_timeout_ms < self.min_session_timeout_ms:
            yield (
                "zookeeper.max_session_timeout_ms",
                self.max_session_timeout_ms,
                f"must be at least zookeeper.min_session_timeout_ms ({self.min_session_timeout_ms})",
            )

    def negotiate_timeout(self, requested_ms: int) -> int:
        """Return the session timeout to grant to a client that requests `requested_ms`."""
        return min(max(requested_ms, self.min_session_timeout_ms), self.max_session_timeout_ms)

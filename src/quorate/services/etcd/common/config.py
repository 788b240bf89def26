"""The configuration of the etcd service."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Self

from quorate.common.security.required_credentials import ETCD_USER
from quorate.common.text import split_list
from quorate.common.user_files import absolute_path
from quorate.services.config import ServiceConfig
from quorate.services.settings import host_names_setting, int_setting, internal

ETCD_REQUEST_BYTES: Final = 3 << 19
"""The default of etcd's `--max-request-bytes`."""
GRPC_OVERHEAD_BYTES: Final = 512 << 10
"""gRPC accepts messages this much larger than the largest command. Sizes in between fail with "request is too large".
As in etcd, a watch response is fragmented above the same size.
"""
ADMIN_METHOD: Final = "/quorate.Node/Admin"
"""A Quorate extension that returns the `host:port` of the node's admin listener, a space and the cluster ID, so that
tools can find the cluster through the etcd port.
"""


@dataclass(frozen=True, slots=True)
class EtcdConfig(ServiceConfig):
    """The `[etcd]` section: settings of the etcd service. Use the same values on every node.

    The defaults match etcd's, except that automatic compaction is enabled. The storage quota and the
    maximum size of a request are in `[limits]`.
    """

    max_txn_ops: int = int_setting(128, 1, 1_000_000)
    """The maximum number of operations in one branch of a transaction. Larger transactions are rejected (etcd's
    `--max-txn-ops`).
    """
    watch_progress_interval_ms: int = int_setting(600_000, 100, 86_400_000)
    """Milliseconds without events after which a watch that requested progress notifications receives one."""
    allowed_hosts: tuple[str, ...] = host_names_setting()
    """Additional host names, without ports, by which HTTP clients reach the service, such as that of a reverse proxy.
    To prevent DNS rebinding, requests for unknown names get status 421.
    An empty list allows all names, like etcd's `--host-whitelist`. gRPC requests are not checked.
    """
    require_users: bool = False
    """Whether the service admits only operators while authentication is off, as it is in a new cluster and after the
    restore of an early backup. `quorate auth enable` then opens it to the applications.
    """
    auth_token: str = "simple"
    """The type of auth token that users receive when they authenticate: `simple`, or `jwt,...` with the options of
    etcd's `--auth-token`. Relative key paths are resolved against the configuration file's directory. A node
    reads the keys when it starts.
    """
    auth_token_ttl_s: int = int_setting(300, 1, 86_400 * 365)
    """Seconds after its last use at which a simple auth token expires (etcd's `--auth-token-ttl`)."""
    bcrypt_cost: int = int_setting(10, 4, 31)
    """The bcrypt cost factor for hashing passwords. Each increment doubles the time that a hash or a login takes."""
    auto_compaction_retention_s: int = int_setting(3_600, 0, 86_400 * 3_650)
    """Seconds of key history to keep. Older revisions are compacted automatically and can no longer be read or watched.
    Near the storage quota, the oldest history is compacted earlier. 0, which is etcd's default, keeps the history until
    a client compacts it.
    """
    request_timeout_ms: int = internal(5_000)
    """A request times out after this long plus two election timeouts."""
    watch_step: int = internal(2_000)
    """The work budget of one step of watch catch-up, counted in changes visited and events delivered. A step takes
    about a millisecond.
    """
    watch_step_delay_ms: int = internal(0)
    """The delay before each step. The simulator sets it because code takes no virtual time, so without a delay no
    request could arrive between two steps.
    """
    watch_round_bytes: int = internal(256 << 10)
    """The bytes of events that one stream may be sent per round (see `watch.sender`). This is enough for one event to
    each of a thousand watches.
    """
    watch_response_bytes: int = internal(1 << 20)
    """Limits the events in a response that spans several revisions. gRPC clients accept 4 MiB by default."""
    watch_rounds: int = internal(50)
    """The number of rounds for which a bulk fan-out waits for its clients to read. Watchers that are still waiting then
    catch up separately.
    """

    def credentials(self) -> tuple[str, ...]:
        return (ETCD_USER,) if self.require_users else ()

    def resolve_paths(self, directory: Path) -> Self:
        options = (
            f"{name}={absolute_path(value, directory)}" if name in ("priv-key", "pub-key") else name + equals + value
            for name, equals, value in (part.partition("=") for part in split_list(self.auth_token))
        )
        return replace(self, auth_token=",".join(options))

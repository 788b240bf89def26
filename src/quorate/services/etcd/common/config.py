"""Configuration options of the etcd service. Options that etcd also has use etcd's defaults."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ADMIN_METHOD: Final = "/quorate.Node/Admin"
"""A Quorate extension that returns the `host:port` of the node's admin listener as text, so that tools can find the
cluster through the etcd port.
"""


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """Limits, timeouts, authentication settings and watch pacing for the etcd service."""

    quota_bytes: int = 2 << 30
    """Writes are rejected with NOSPACE once the keys and values, including their history, exceed this size."""
    max_txn_ops: int = 128
    """The maximum number of operations in one branch of a transaction, including nested operations."""
    max_request_bytes: int = 3 << 19
    """The maximum size of a command, 1.5 MiB by default."""
    request_timeout_ms: int = 5_000
    """A request times out after this long plus two election timeouts."""
    watch_progress_interval_ms: int = 600_000
    """A watch with `progress_notify` receives a progress notification after this long without events."""
    auth_token: str = "simple"
    """The type of auth token to issue, in the syntax of etcd's `--auth-token` (see `auth.jwt_tokens`)."""
    bcrypt_cost: int = 10
    """The bcrypt cost for password hashes. Each increment doubles the hashing time."""
    token_ttl_ms: int = 300_000
    """A simple token expires after this long without use."""
    watch_step: int = 2_000
    """The work budget of one step of watch catch-up, counted in changes visited and events delivered. A step takes
    about a millisecond.
    """
    watch_step_delay_ms: int = 0
    """The delay before each step. The simulator sets it because code takes no virtual time, so without a delay no
    request could arrive between two steps.
    """
    watch_round_bytes: int = 256 << 10
    """The bytes of events that one stream may be sent per round (see `watch.sender`). This is enough for one event to
    each of a thousand watches.
    """
    watch_response_bytes: int = 1 << 20
    """Limits the events in a response that spans several revisions. gRPC clients accept 4 MiB by default."""
    watch_rounds: int = 50
    """The number of rounds for which a bulk fan-out waits for its clients to read. Watchers that are still waiting then
    catch up separately.
    """
    history_retention_ms: int = 0
    """How long old versions of keys are retained (see `rpc.auto_compaction`). With 0, they stay until a client compacts
    them.
    """

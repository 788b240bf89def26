"""What the etcd service can be told.  The defaults are etcd's."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ADMIN_METHOD: Final = "/quorate.Node/Admin"
"""Not etcd's: the answer is host:port of the node's admin listener, as text, so that any port finds the cluster."""


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """Sizes in bytes, times in milliseconds."""

    quota_bytes: int = 2 << 30
    """Writes are refused with NOSPACE when keys and values, with their history, take more than this."""
    max_txn_ops: int = 128
    """Operations in one branch of a transaction, counted with those nested in it."""
    max_request_bytes: int = 3 << 19
    """The largest command: 1.5 MiB."""
    request_timeout_ms: int = 5_000
    """How long a request waits for its answer, and two election timeouts more."""
    watch_progress_interval_ms: int = 600_000
    """A watch that asked for it is told of progress after this long without events."""
    auth_token: str = "simple"
    """What users are given when they log in: as etcd's `--auth-token` (`auth.jwt_tokens`)."""
    bcrypt_cost: int = 10
    """Of hashing a password: each more takes twice as long."""
    token_ttl_ms: int = 300_000
    """A user who was not heard of for so long has to log in again; of simple tokens."""
    watch_step: int = 2_000
    """A step of catching up: so many changes looked at, and events for one watch each.  About a millisecond."""
    watch_step_delay_ms: int = 0
    """Delay before each step.  The simulator sets it, because code takes no virtual time: without a delay, no request
    could arrive between two steps."""
    watch_turn_bytes: int = 256 << 10
    """Events sent to one stream in one iteration of the event loop: enough for one to each of a thousand watches."""
    watch_response_bytes: int = 1 << 20
    """Limit for the events of a response that holds several revisions.  gRPC clients accept 4 MiB by default."""
    watch_rounds: int = 50
    """Steps for which a large fan-out waits for its clients to read.  The remaining watches then catch up later."""
    history_ms: int = 0
    """How long older versions of keys are kept (`compacting`); 0: until a client compacts them."""

"""Checks that an etcd lease lasts for its TTL after each acknowledged grant or keep-alive, and is unusable once ended.

`order` checks that all keys of a lease are deleted in a single revision. This module checks when that happens.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from quorate.checking.etcd.descriptions import call_violation, collect_puts
from quorate.checking.etcd.order import RevisionOrder
from quorate.checking.etcd.records import Call, EtcdViolation, History, KeepAlive
from quorate.checking.etcd.revision_bounds import RevisionBounds
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)

MAX_CLOCK_RATE: Final = 1.1
"""The assumed upper bound on the rate of a server's clock, relative to true time."""


@dataclass(slots=True)
class LeaseHistory:
    """The grant, renewals and revocations of one etcd lease, from which the checker infers how long it must last."""

    lease_id: int
    grant: Call | None = None
    """The grant call, if it was acknowledged."""
    renewals: list[tuple[float, int]] = field(default_factory=list)
    """The send time and returned TTL, in seconds, of each acknowledged grant or keep-alive."""
    revokes: list[Call] = field(default_factory=list)
    """Revoke calls, except those that definitely failed."""

    def guaranteed_until(self) -> float:
        """Return the true time until which the lease must exist unless it is revoked."""
        return max((sent_at + ttl_s / MAX_CLOCK_RATE for sent_at, ttl_s in self.renewals), default=0.0)

    def may_be_gone(self, invoked_at: float, returned_at: float) -> bool:
        """Return whether a request that ran during this interval may have found that the lease does not exist."""
        if self.grant is None or (self.grant.returned_at or 0.0) >= invoked_at:
            return True
        return self.guaranteed_until() <= returned_at or any(call.invoked_at < returned_at for call in self.revokes)


def check_leases(history: History, bounds: RevisionBounds, order: RevisionOrder) -> Iterator[EtcdViolation]:
    """Yield violations of the guarantees for lease expiry, revocation, keep-alives and lease queries."""
    leases = _collect_leases(history)
    for lease_id, revision in order.lease_end_revisions.items():
        if lease_id in leases:
            yield from _check_not_ended_early(leases[lease_id], revision, bounds)
    yield from _check_lease_use(history, leases, order)
    for lease in leases.values():
        yield from _check_revokes(lease, order)
    for keep_alive in history.keep_alives:
        yield from _check_keep_alive(keep_alive, leases, order, bounds)
    yield from _check_lease_queries(history, leases, order)


def _collect_leases(history: History) -> dict[int, LeaseHistory]:
    leases: dict[int, LeaseHistory] = {}
    for call in history.calls:
        if isinstance(call.request, LeaseGrantRequest):
            lease_id = call.response.ID if isinstance(call.response, LeaseGrantResponse) else call.request.ID
            if not lease_id or call.error is not None:
                continue
            lease = leases.setdefault(lease_id, LeaseHistory(lease_id))
            if isinstance(call.response, LeaseGrantResponse):
                lease.grant = call
                lease.renewals.append((call.invoked_at, call.response.TTL))
        elif isinstance(call.request, LeaseRevokeRequest) and call.error is None:
            leases.setdefault(call.request.ID, LeaseHistory(call.request.ID)).revokes.append(call)
    for keep_alive in history.keep_alives:
        if keep_alive.ttl_s > 0:
            lease = leases.setdefault(keep_alive.lease, LeaseHistory(keep_alive.lease))
            lease.renewals.append((keep_alive.sent_at, keep_alive.ttl_s))
    return leases


def _check_not_ended_early(lease: LeaseHistory, revision: int, bounds: RevisionBounds) -> Iterator[EtcdViolation]:
    """Check that the lease's keys were not deleted before it could have expired or been revoked."""
    observed_at = bounds.first_seen(revision)
    if lease.guaranteed_until() > observed_at and not any(call.invoked_at < observed_at for call in lease.revokes):
        sent_at, ttl_s = max(lease.renewals, key=lambda renewal: renewal[0] + renewal[1] / MAX_CLOCK_RATE)
        message = (
            f"lease {lease.lease_id:x} with a TTL of {ttl_s} s ended too early: its keys were deleted at revision "
            f"{revision}, observed at {observed_at:.6f} s, although a request sent at {sent_at:.6f} s had renewed it"
        )
        yield EtcdViolation("leases", message, observed_at, "" if lease.grant is None else lease.grant.client)


def _check_lease_use(
    history: History, leases: dict[int, LeaseHistory], order: RevisionOrder
) -> Iterator[EtcdViolation]:
    """Check that no key is attached to an ended lease, and that "lease not found" is never returned for a live one."""
    end_revisions = dict(order.lease_end_revisions)
    for lease in leases.values():
        for call in lease.revokes:
            if call.response is not None:
                end_revisions[lease.lease_id] = min(end_revisions.get(lease.lease_id, call.revision), call.revision)
    for revision in range(2, order.keyspace.revision + 1):
        for event in order.keyspace.changes(revision):
            lease_id = event.kv.lease
            if lease_id and end_revisions.get(lease_id, revision) < revision:
                message = (
                    f"revision {revision} attached a key to lease {lease_id:x}, which had ended by revision "
                    f"{end_revisions[lease_id]}"
                )
                yield EtcdViolation("leases", message)
    for call in history.calls:
        if call.error is EtcdError.LEASE_NOT_FOUND and call.returned_at is not None:
            lease_ids = [put.lease for put in collect_puts(call.request) if put.lease]
            if isinstance(call.request, LeaseRevokeRequest):
                lease_ids = [call.request.ID]
            known = [leases[lease_id] for lease_id in lease_ids if lease_id in leases]
            if known and not any(lease.may_be_gone(call.invoked_at, call.returned_at) for lease in known):
                yield call_violation(
                    "leases", call, "reported that the lease does not exist, but it must still be alive"
                )


def _check_revokes(lease: LeaseHistory, order: RevisionOrder) -> Iterator[EtcdViolation]:
    for call in lease.revokes:
        if call.response is not None:
            remaining_keys = order.keyspace.lease_keys(lease.lease_id, min(call.revision, order.keyspace.revision))
            if remaining_keys:
                yield call_violation(
                    "leases", call, f"was applied at revision {call.revision}, but did not delete {remaining_keys}"
                )


def _check_keep_alive(
    keep_alive: KeepAlive, leases: dict[int, LeaseHistory], order: RevisionOrder, bounds: RevisionBounds
) -> Iterator[EtcdViolation]:
    lease = leases.get(keep_alive.lease)
    if lease is None:
        return
    description = f"keep-alive of lease {lease.lease_id:x}, sent at {keep_alive.sent_at:.6f} s"
    if keep_alive.ttl_s <= 0:
        if not lease.may_be_gone(keep_alive.sent_at, keep_alive.returned_at):
            message = f"{description}, reported that the lease does not exist, but it must still be alive"
            yield EtcdViolation("leases", message, keep_alive.returned_at, keep_alive.client)
        return
    end_revision = order.lease_end_revisions.get(lease.lease_id)
    ended_by = None if end_revision is None else bounds.first_seen(end_revision)
    for call in lease.revokes:
        if call.response is not None and call.returned_at is not None:
            ended_by = call.returned_at if ended_by is None else min(ended_by, call.returned_at)
    if ended_by is not None and ended_by < keep_alive.sent_at:
        message = f"{description}, succeeded although the lease had ended by {ended_by:.6f} s"
        yield EtcdViolation("leases", message, keep_alive.returned_at, keep_alive.client)


def _check_lease_queries(
    history: History, leases: dict[int, LeaseHistory], order: RevisionOrder
) -> Iterator[EtcdViolation]:
    """Check the responses to LeaseLeases and LeaseTimeToLive requests."""
    unknown_grants = sum(
        isinstance(call.request, LeaseGrantRequest) and call.is_unknown() and not call.request.ID
        for call in history.calls
    )
    for call in history.calls:
        response = call.response
        if isinstance(response, LeaseLeasesResponse):
            unexpected_ids = [status.ID for status in response.leases if status.ID not in leases]
            if len(unexpected_ids) > unknown_grants:
                yield call_violation("leases", call, f"returned {len(unexpected_ids)} leases that were never granted")
        elif isinstance(response, LeaseTimeToLiveResponse):
            yield from _check_time_to_live(call, response, leases, order)


def _check_time_to_live(
    call: Call, response: LeaseTimeToLiveResponse, leases: dict[int, LeaseHistory], order: RevisionOrder
) -> Iterator[EtcdViolation]:
    assert isinstance(call.request, LeaseTimeToLiveRequest)
    lease = leases.get(call.request.ID)
    if lease is None:
        return
    if response.TTL < 0:
        if not lease.may_be_gone(call.invoked_at, call.returned_at or 0.0):
            yield call_violation("leases", call, "reported that the lease does not exist, but it must still be alive")
    elif response.grantedTTL < response.TTL:
        yield call_violation(
            "leases",
            call,
            f"returned a remaining TTL of {response.TTL} s, more than the granted {response.grantedTTL} s",
        )
    elif call.request.keys:
        keys = order.keyspace.lease_keys(lease.lease_id, call.revision)
        if sorted(response.keys) != keys:
            yield call_violation(
                "leases", call, f"returned the keys {response.keys} at revision {call.revision}, expected {keys}"
            )

"""Tests for the checks of etcd's API guarantees: a valid history passes, and fails once one detail is corrupted."""

from __future__ import annotations

import pytest

from quorate.checking.etcd.records import ResourceAccess, Watch
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.checking.etcd_history import EtcdHistoryBuilder


def put_op(request: pb.PutRequest) -> pb.RequestOp:
    return pb.RequestOp(request_put=request)


# --- the order of writes -------------------------------------------------------------------------


def test_two_writes_cannot_share_a_revision() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    second = builder.put(b"k")
    assert builder.violations() == []
    assert second.response is not None
    second.response.header.revision -= 1
    assert "writes" in builder.failed_checks()


def test_unobserved_revision_is_a_violation() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.lost_write(builder.put_request(b"k"), applied=True)
    builder.put(b"k")
    assert builder.violations() == []
    builder.global_watch.deliveries.pop(2)
    assert "writes" in builder.failed_checks()


def test_rejected_write_must_not_be_applied() -> None:
    builder = EtcdHistoryBuilder()
    call = builder.lost_write(builder.put_request(b"k", b"v"), applied=True)
    assert builder.violations() == []
    call.error, call.returned_at = EtcdError.NO_LEADER, builder.now + 0.5
    assert builder.failed_checks() == {"writes"}


def test_unknown_write_is_applied_at_most_once() -> None:
    builder = EtcdHistoryBuilder()
    call = builder.lost_write(builder.put_request(b"k", b"v"), applied=True)
    assert builder.violations() == []
    builder.lost_write(call.request, applied=True)
    builder.history.calls.pop()
    assert builder.failed_checks() == {"writes"}


def test_repeated_value_requires_ignore_value_put() -> None:
    builder = EtcdHistoryBuilder()
    builder.lost_write(builder.put_request(b"k", b"v"), applied=True)
    ignore_value_put = builder.lost_write(pb.PutRequest(key=b"k", lease=7, ignore_value=True), applied=True)
    assert builder.violations() == []
    builder.history.calls.remove(ignore_value_put)
    assert builder.failed_checks() == {"writes"}


def test_each_deletion_requires_its_own_request() -> None:
    builder = EtcdHistoryBuilder()
    wide, narrow = pb.DeleteRangeRequest(key=b"k", range_end=b"l"), pb.DeleteRangeRequest(key=b"k")
    builder.put(b"k")
    builder.put(b"kk")
    builder.lost_write(narrow, applied=True)
    builder.lost_write(wide, applied=True)
    builder.put(b"k")
    builder.lost_write(wide, applied=True)
    assert builder.violations() == []
    builder.history.calls.pop()
    assert builder.failed_checks() == {"writes"}


def test_write_cannot_be_applied_before_invocation() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"a")
    call = builder.lost_write(builder.put_request(b"k", b"v"), applied=True)
    builder.put(b"a")
    assert builder.violations() == []
    call.invoked_at = builder.now + 1
    assert builder.failed_checks() == {"writes"}


@pytest.mark.parametrize("field", ["create_revision", "mod_revision", "version", "value"])
def test_prev_kv_must_match_previous_version(field: str) -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k", b"old")
    response = builder.put(b"k", b"new", prev_kv=True).response
    assert builder.violations() == []
    assert isinstance(response, pb.PutResponse)
    setattr(response.prev_kv, field, b"other" if field == "value" else 9)
    assert builder.failed_checks() == {"writes"}


def test_transaction_must_take_correct_branch_and_read_own_writes() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k", b"old")
    request = pb.TxnRequest(
        compare=[pb.Compare(key=b"k", target=pb.Compare.VALUE, value=b"old")],
        success=[
            put_op(builder.put_request(b"k", b"new")),
            pb.RequestOp(request_range=pb.RangeRequest(key=b"k")),
        ],
        failure=[pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))],
    )
    succeeded, failed = builder.write(request).response, builder.write(request).response
    assert isinstance(succeeded, pb.TxnResponse)
    assert isinstance(failed, pb.TxnResponse)
    assert (succeeded.succeeded, failed.succeeded) == (True, False)
    assert builder.violations() == []
    succeeded.responses[1].response_range.kvs[0].value = b"old"
    assert builder.failed_checks() == {"writes"}
    succeeded.responses[1].response_range.kvs[0].value = b"new"
    failed.succeeded = True
    assert builder.failed_checks() == {"writes"}


def test_effective_delete_must_increment_revision() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    deleted = builder.write(pb.DeleteRangeRequest(key=b"k"))
    empty_delete = builder.write(pb.DeleteRangeRequest(key=b"k"))
    assert (deleted.revision, empty_delete.revision) == (3, 3)
    builder.put(b"k")
    assert builder.violations() == []
    assert deleted.response is not None
    deleted.response.header.revision = 2
    assert "writes" in builder.failed_checks()


def test_delete_must_not_miss_existing_key() -> None:
    builder = EtcdHistoryBuilder()
    empty_delete = builder.write(pb.DeleteRangeRequest(key=b"k"))
    builder.put(b"k")
    later = builder.write(pb.DeleteRangeRequest(key=b"x"))
    assert builder.violations() == []
    later.request = pb.DeleteRangeRequest(key=b"k")
    assert builder.failed_checks() == {"writes"}
    assert empty_delete.revision == 1


# --- reads ---------------------------------------------------------------------------------------


def test_read_must_match_state_at_its_revision() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"a")
    builder.put(b"b")
    response = builder.read(b"a", b"c").response
    assert builder.violations() == []
    assert isinstance(response, pb.RangeResponse)
    response.count = 1
    assert builder.failed_checks() == {"reads"}
    response.count = 2
    response.kvs.pop()
    assert builder.failed_checks() == {"reads"}


def test_historical_read_must_not_see_later_version() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.put(b"k")
    old, new = builder.read(b"k", revision=2), builder.read(b"k")
    assert builder.violations() == []
    assert isinstance(old.response, pb.RangeResponse)
    assert isinstance(new.response, pb.RangeResponse)
    old.response.kvs[0].CopyFrom(new.response.kvs[0])
    assert builder.failed_checks() == {"reads"}


def test_stale_read_is_allowed_only_if_serializable_and_monotonic() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    old = builder.read(b"k")
    call = builder.put(b"k")
    old.invoked_at, old.returned_at = builder.now + 1, builder.now + 1.5
    old.connection = 2
    assert builder.failed_checks() == {"linearizable reads"}
    assert isinstance(old.request, pb.RangeRequest)
    old.request.serializable = True
    assert builder.violations() == []
    # Even a serializable read must not go backwards on a connection that has returned a newer state.
    old.connection = call.connection
    assert builder.failed_checks() == {"monotonic reads"}


def test_write_must_follow_revisions_observed_before_invocation() -> None:
    builder = EtcdHistoryBuilder()
    first, second = builder.put(b"k"), builder.put(b"k")
    assert builder.violations() == []
    first.invoked_at, first.returned_at = builder.now + 1, builder.now + 1.5
    assert "linearizable writes" in builder.failed_checks()
    assert second.revision == 3


def test_key_not_found_error_requires_missing_key() -> None:
    builder = EtcdHistoryBuilder()
    request = pb.PutRequest(key=b"k", ignore_value=True)
    builder.reject(request, EtcdError.KEY_NOT_FOUND)
    builder.put(b"k")
    assert builder.violations() == []
    builder.reject(request, EtcdError.KEY_NOT_FOUND)
    assert builder.failed_checks() == {"responses"}


# --- compaction ----------------------------------------------------------------------------------


def test_compacted_error_requires_compacted_revision() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.put(b"k")
    old = pb.RangeRequest(key=b"k", revision=2)
    builder.read(b"k", revision=2)
    compaction = builder.compact(3)
    builder.reject(old, EtcdError.COMPACTED)
    builder.read(b"k", revision=3)
    assert builder.violations() == []
    compaction.request = pb.CompactionRequest(revision=2)
    assert builder.failed_checks() == {"compaction"}


def test_linearizable_read_of_compacted_revision_must_fail() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.put(b"k")
    builder.compact(3)
    builder.read(b"k", revision=2, serializable=True)
    assert builder.violations() == []
    builder.read(b"k", revision=2)
    assert builder.failed_checks() == {"compaction"}


def test_future_revision_error_requires_future_revision() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.reject(pb.RangeRequest(key=b"k", revision=3), EtcdError.FUTURE_REVISION)
    assert builder.violations() == []
    builder.put(b"k")
    builder.reject(pb.RangeRequest(key=b"k", revision=3), EtcdError.FUTURE_REVISION)
    assert builder.failed_checks() == {"responses"}


def test_compaction_of_future_revision_must_fail() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.compact(2)
    assert builder.violations() == []
    builder.compact(3)
    assert builder.failed_checks() == {"compaction"}


# --- watches -------------------------------------------------------------------------------------


def watch_with_three_events(builder: EtcdHistoryBuilder) -> Watch:
    """Create a watch on `k` and deliver three events to it."""
    builder.put(b"k")
    watch = builder.watch(b"k", prev_kv=True)
    builder.put(b"k")
    builder.deliver_events(watch)
    builder.put(b"other")
    builder.write(pb.DeleteRangeRequest(key=b"k"))
    builder.deliver_events(watch)
    builder.put(b"k")
    builder.deliver_events(watch)
    return watch


def test_watch_must_receive_every_event_once_and_in_order() -> None:
    builder = EtcdHistoryBuilder()
    watch = watch_with_three_events(builder)
    assert builder.violations() == []
    created, first, second, third = watch.deliveries
    for invalid_deliveries in (
        [created, first, third],
        [created, second, third],
        [created, first, first, second],
        [created, second, first],
    ):
        watch.deliveries[:] = invalid_deliveries
        assert builder.failed_checks() == {"watches"}
    # Events that are missing at the end may still be delivered later.
    watch.deliveries[:] = [created, first, second]
    assert builder.violations() == []


def test_watch_must_resume_without_gaps_after_reconnect() -> None:
    builder = EtcdHistoryBuilder()
    watch = watch_with_three_events(builder)
    recreated = builder.deliver(watch, pb.WatchResponse(header=builder.header(), created=True))
    builder.put(b"k")
    builder.deliver_events(watch)
    assert builder.violations() == []
    watch.deliveries.remove(recreated)
    watch.deliveries.insert(1, recreated)
    assert builder.violations() == []
    watch.deliveries.pop(2)
    assert builder.failed_checks() == {"watches"}


def test_event_prev_kv_must_match_previous_revision() -> None:
    builder = EtcdHistoryBuilder()
    watch = watch_with_three_events(builder)
    events = watch.deliveries[1].response.events
    first = events[0]
    original = copying.replace(first)
    first.prev_kv.value = b"other"
    assert builder.failed_checks() == {"watches"}
    first.ClearField("prev_kv")
    assert builder.failed_checks() == {"watches"}
    # `prev_kv` may be missing if its revision could have been compacted by the time of delivery.
    builder.compact(3)
    watch.deliveries[1].at = watch.deliveries[2].at = watch.deliveries[3].at = builder.now + 1
    assert builder.violations() == []
    first.CopyFrom(original)
    assert builder.violations() == []
    watch.request.prev_kv = False
    assert builder.failed_checks() == {"watches"}


def test_events_of_one_revision_must_arrive_together() -> None:
    builder = EtcdHistoryBuilder()
    watch = builder.watch(b"a", b"z")
    builder.write(pb.TxnRequest(success=[put_op(builder.put_request(b"b")), put_op(builder.put_request(b"c"))]))
    response = builder.deliver_events(watch).response
    assert builder.violations() == []
    rest = pb.WatchResponse(header=response.header, events=[response.events.pop()])
    builder.deliver(watch, rest)
    assert builder.failed_checks() == {"watches"}


def test_watch_must_respect_filters_and_range() -> None:
    builder = EtcdHistoryBuilder()
    watch = builder.watch(b"a", b"c", filters=[pb.WatchCreateRequest.NODELETE])
    builder.put(b"a")
    builder.deliver_events(watch)
    builder.write(pb.DeleteRangeRequest(key=b"a"))
    builder.put(b"c")
    builder.put(b"b")
    builder.deliver_events(watch)
    assert builder.violations() == []
    builder.deliver(watch, pb.WatchResponse(header=builder.header(), events=[builder.keyspace.changes(3)[0]]))
    assert builder.failed_checks() == {"watches"}


def test_progress_notification_must_follow_all_earlier_events() -> None:
    builder = EtcdHistoryBuilder()
    watch = builder.watch(b"k")
    builder.put(b"other")
    builder.progress(watch)
    builder.put(b"k")
    delivery = builder.deliver_events(watch)
    builder.progress(watch)
    assert builder.violations() == []
    watch.deliveries.remove(delivery)
    assert builder.failed_checks() == {"watches"}


def test_watch_is_compacted_only_if_behind_compact_revision() -> None:
    builder = EtcdHistoryBuilder()
    for _ in range(4):
        builder.put(b"k")
    builder.compact(4)
    watch = builder.watch(b"k", start=2)
    end = builder.deliver(watch, pb.WatchResponse(header=builder.header(), canceled=True, compact_revision=4))
    assert builder.violations() == []
    end.response.compact_revision = 3
    assert builder.failed_checks() == {"watches"}
    end.response.compact_revision = 4
    watch.request.start_revision = 3
    assert builder.violations() == []
    # The compact revision itself is still available.
    watch.request.start_revision = 4
    assert builder.failed_checks() == {"watches"}


def test_watch_from_compact_revision_must_receive_its_deletions() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    builder.write(pb.DeleteRangeRequest(key=b"k"))
    builder.compact(3)
    builder.now += 1
    watch = builder.watch(b"k", start=3)
    builder.put(b"k")
    builder.deliver_events(watch)
    assert builder.failed_checks() == {"watches"}


def test_watch_must_not_end_unless_cancelled() -> None:
    builder = EtcdHistoryBuilder()
    watch = builder.watch(b"k")
    builder.deliver(watch, pb.WatchResponse(header=builder.header(), canceled=True))
    assert builder.failed_checks() == {"watches"}
    watch.cancelled = True
    assert builder.violations() == []


def test_revision_seen_by_watch_must_be_visible_to_later_reads() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"k")
    old = builder.read(b"k")
    builder.lost_write(builder.put_request(b"k"), applied=True)
    old.invoked_at, old.returned_at = builder.now + 1, builder.now + 1.5
    assert builder.failed_checks() == {"linearizable reads"}


# --- leases --------------------------------------------------------------------------------------


def test_lease_expiry_must_delete_exactly_its_keys() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 2)
    for key in (b"a", b"b", b"c"):
        builder.put(key, lease=7)
    builder.put(b"b")
    builder.expire(7)
    builder.put(b"d")
    assert builder.violations() == []
    delivery = next(item for item in builder.global_watch.deliveries if len(item.response.events) == 2)
    removed_event = delivery.response.events.pop()
    assert "leases" in builder.failed_checks()
    delivery.response.events.append(removed_event)
    delivery.response.events.append(pb.Event(type=pb.Event.DELETE, kv=pb.KeyValue(key=b"b", mod_revision=6)))
    assert "leases" in builder.failed_checks()


def test_renewed_lease_must_not_expire_early() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 3)
    builder.put(b"k", lease=7)
    keep_alive = builder.keep_alive(7, 3)
    builder.now += 2
    builder.expire(7)
    assert builder.violations() == []
    keep_alive.sent_at += 1
    keep_alive.returned_at += 1
    assert builder.failed_checks() == {"leases"}
    # A revoke with an unknown outcome explains the early end of the lease.
    builder.lost_write(pb.LeaseRevokeRequest(ID=7), applied=False).invoked_at = keep_alive.returned_at
    assert builder.violations() == []


def test_expired_lease_cannot_be_renewed() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 2)
    builder.put(b"k", lease=7)
    builder.now += 3
    builder.expire(7)
    builder.keep_alive(7, 0)
    assert builder.violations() == []
    builder.keep_alive(7, 2)
    assert builder.failed_checks() == {"leases"}


def test_live_lease_must_not_be_reported_missing() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 60)
    builder.put(b"k", lease=7)
    builder.reject(builder.put_request(b"k", lease=8), EtcdError.LEASE_NOT_FOUND)
    assert builder.violations() == []
    keep_alive = builder.keep_alive(7, 0)
    assert builder.failed_checks() == {"leases"}
    builder.history.keep_alives.remove(keep_alive)
    call = builder.reject(builder.put_request(b"k", lease=7), EtcdError.LEASE_NOT_FOUND)
    assert builder.failed_checks() == {"leases"}
    call.invoked_at = call.returned_at = 1.0
    assert builder.violations() == []


def test_revoked_lease_must_leave_no_keys() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 60)
    builder.put(b"k", lease=7)
    revoke = builder.revoke(7)
    builder.reject(builder.put_request(b"k", lease=7), EtcdError.LEASE_NOT_FOUND)
    assert builder.violations() == []
    # A revoke that deleted keys accounts for its revision, even if no watch reports it.
    delivery = builder.global_watch.deliveries.pop()
    assert builder.violations() == []
    builder.global_watch.deliveries.append(delivery)
    builder.put(b"x", lease=7)
    assert builder.failed_checks() == {"leases"}
    assert revoke.response is not None
    revoke.response.header.revision = 2
    assert builder.failed_checks() == {"leases"}


def test_time_to_live_and_lease_list_must_match_state() -> None:
    builder = EtcdHistoryBuilder()
    builder.grant(7, 60)
    builder.put(b"k", lease=7)
    request = pb.LeaseTimeToLiveRequest(ID=7, keys=True)
    time_to_live = pb.LeaseTimeToLiveResponse(ID=7, TTL=59, grantedTTL=60, keys=[b"k"])
    builder._respond(builder._invoke(request), time_to_live)
    leases = pb.LeaseLeasesResponse(leases=[pb.LeaseStatus(ID=7)])
    builder._respond(builder._invoke(pb.LeaseLeasesRequest()), leases)
    assert builder.violations() == []
    time_to_live.keys.append(b"x")
    assert builder.failed_checks() == {"leases"}
    time_to_live.keys.pop()
    time_to_live.TTL = -1
    assert builder.failed_checks() == {"leases"}
    time_to_live.TTL = 61
    assert builder.failed_checks() == {"leases"}
    time_to_live.TTL = 1
    leases.leases.append(pb.LeaseStatus(ID=9))
    assert builder.failed_checks() == {"leases"}


# --- locks ---------------------------------------------------------------------------------------


def fenced_write(builder: EtcdHistoryBuilder, claim: bytes, token: int) -> pb.TxnRequest:
    return pb.TxnRequest(
        compare=[pb.Compare(key=claim, target=pb.Compare.CREATE, create_revision=token)],
        success=[put_op(builder.put_request(b"guarded"))],
    )


def test_lock_holder_must_have_oldest_claim() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"lock/a")
    builder.put(b"lock/b")
    acquisition = builder.acquire(b"lock/a")
    write = builder.write(fenced_write(builder, b"lock/a", acquisition.token))
    builder.lost_write(fenced_write(builder, b"lock/a", acquisition.token), applied=True)
    builder.write(pb.DeleteRangeRequest(key=b"lock/a"))
    other = builder.acquire(b"lock/b", "b")
    builder.write(fenced_write(builder, b"lock/b", other.token), client="b")
    failed = builder.write(fenced_write(builder, b"lock/a", acquisition.token))
    assert not builder.keyspace.lease_keys(1, builder.revision)
    assert failed.revision == builder.revision
    assert builder.violations() == []
    other.held_revision = write.revision
    assert builder.failed_checks() == {"locks"}


def test_fenced_write_by_newer_claim_is_a_violation() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"lock/a")
    builder.put(b"lock/b")
    builder.acquire(b"lock/a")
    acquisition = builder.acquire(b"lock/b", "b")
    builder.write(fenced_write(builder, b"lock/b", acquisition.token), client="b")
    assert [violation.check for violation in builder.violations()] == ["locks", "locks"]


def test_resource_must_accept_fencing_tokens_in_order() -> None:
    builder = EtcdHistoryBuilder()
    builder.put(b"lock/a")
    first = builder.acquire(b"lock/a")
    builder.write(pb.DeleteRangeRequest(key=b"lock/a"))
    builder.put(b"lock/b")
    second = builder.acquire(b"lock/b", "b")
    access = ResourceAccess(b"lock/", "b", second.token, 1.0, accepted=True)
    late = ResourceAccess(b"lock/", "a", first.token, 2.0, accepted=False)
    builder.history.accesses += [access, late]
    assert builder.violations() == []
    late.accepted = True
    assert builder.failed_checks() == {"locks"}
    late.accepted = False
    access.client = "a"
    assert builder.failed_checks() == {"locks"}

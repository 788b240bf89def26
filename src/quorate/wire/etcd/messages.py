"""The etcd v3 API messages that clients use, with the names, field numbers and enums of etcd's `rpc.proto`.

Enum values are plain integers, defined as attributes of the message that uses them, such as `Compare.EQUAL`.

Source: etcd's documentation, "API reference" (etcd.io/docs/v3.5/dev-guide/api_reference_v3/).
"""

from __future__ import annotations

from quorate.wire.etcd.protobuf import (
    MalformedMessage,
    Message,
    boolean,
    bytes_,
    int64,
    message,
    repeated_bytes,
    repeated_enum,
    repeated_message,
    repeated_string,
    string,
    uint64,
)


class ResponseHeader(Message):
    """Identifies the cluster and member that sent an etcd response, and gives their revision and Raft term."""

    cluster_id: int = uint64(1)
    member_id: int = uint64(2)
    revision: int = int64(3)
    raft_term: int = uint64(4)


class KeyValue(Message):
    """An etcd key with its value, revisions, version number and lease."""

    key: bytes = bytes_(1)
    create_revision: int = int64(2)
    mod_revision: int = int64(3)
    version: int = int64(4)
    value: bytes = bytes_(5)
    lease: int = int64(6)


class Event(Message):
    """A put or deletion of one etcd key, as reported by a watch."""

    PUT = 0
    DELETE = 1

    type: int = int64(1)
    kv: KeyValue = message(2, KeyValue)
    prev_kv: KeyValue = message(3, KeyValue)


# --- KV ----------------------------------------------------------------------------------------------


class RangeRequest(Message):
    """Request to read a key or a range of keys."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4

    key: bytes = bytes_(1)
    range_end: bytes = bytes_(2)
    limit: int = int64(3)
    revision: int = int64(4)
    sort_order: int = int64(5)
    """One of NONE, ASCEND and DESCEND."""
    sort_target: int = int64(6)
    """One of KEY, VERSION, CREATE, MOD and VALUE."""
    serializable: bool = boolean(7)
    keys_only: bool = boolean(8)
    count_only: bool = boolean(9)
    min_mod_revision: int = int64(10)
    max_mod_revision: int = int64(11)
    min_create_revision: int = int64(12)
    max_create_revision: int = int64(13)


class RangeResponse(Message):
    """The key-value pairs that a `RangeRequest` matched, and the total number of keys in the range."""

    header: ResponseHeader = message(1, ResponseHeader)
    kvs: list[KeyValue] = repeated_message(2, KeyValue)
    more: bool = boolean(3)
    count: int = int64(4)


class PutRequest(Message):
    """Request to set the value of a key."""

    key: bytes = bytes_(1)
    value: bytes = bytes_(2)
    lease: int = int64(3)
    prev_kv: bool = boolean(4)
    ignore_value: bool = boolean(5)
    ignore_lease: bool = boolean(6)


class PutResponse(Message):
    """Response to a `PutRequest`, with the previous key-value pair if it was requested."""

    header: ResponseHeader = message(1, ResponseHeader)
    prev_kv: KeyValue = message(2, KeyValue)


class DeleteRangeRequest(Message):
    """Request to delete a key or a range of keys."""

    key: bytes = bytes_(1)
    range_end: bytes = bytes_(2)
    prev_kv: bool = boolean(3)


class DeleteRangeResponse(Message):
    """The number of deleted keys, with their previous key-value pairs if they were requested."""

    header: ResponseHeader = message(1, ResponseHeader)
    deleted: int = int64(2)
    prev_kvs: list[KeyValue] = repeated_message(3, KeyValue)


class RequestOp(Message):
    """One operation of an etcd transaction. Exactly one field is set."""

    request_range: RangeRequest = message(1, RangeRequest)
    request_put: PutRequest = message(2, PutRequest)
    request_delete_range: DeleteRangeRequest = message(3, DeleteRangeRequest)
    request_txn: TxnRequest = message(4, lambda: TxnRequest)


class ResponseOp(Message):
    """The response to the `RequestOp` at the same index of a transaction. Exactly one field is set."""

    response_range: RangeResponse = message(1, RangeResponse)
    response_put: PutResponse = message(2, PutResponse)
    response_delete_range: DeleteRangeResponse = message(3, DeleteRangeResponse)
    response_txn: TxnResponse = message(4, lambda: TxnResponse)


class Compare(Message):
    """A condition of an etcd transaction, which compares an attribute of a key or range with a given value.

    `target` selects which of `version`, `create_revision`, `mod_revision`, `value` and `lease` is set.
    """

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4

    result: int = int64(1)
    """One of EQUAL, GREATER, LESS and NOT_EQUAL."""
    target: int = int64(2)
    """One of VERSION, CREATE, MOD, VALUE and LEASE."""
    key: bytes = bytes_(3)
    version: int = int64(4, in_oneof=True)
    create_revision: int = int64(5, in_oneof=True)
    mod_revision: int = int64(6, in_oneof=True)
    value: bytes = bytes_(7, in_oneof=True)
    lease: int = int64(8, in_oneof=True)
    range_end: bytes = bytes_(64)


class TxnRequest(Message):
    """Request to atomically run the `success` operations if all compares hold, and the `failure` ones otherwise."""

    compare: list[Compare] = repeated_message(1, Compare)
    success: list[RequestOp] = repeated_message(2, RequestOp)
    failure: list[RequestOp] = repeated_message(3, RequestOp)


class TxnResponse(Message):
    """Reports whether a transaction's compares held, with the responses of the operations that ran."""

    header: ResponseHeader = message(1, ResponseHeader)
    succeeded: bool = boolean(2)
    responses: list[ResponseOp] = repeated_message(3, ResponseOp)


class CompactionRequest(Message):
    """Request to discard the key history before a revision."""

    revision: int = int64(1)
    physical: bool = boolean(2)


class CompactionResponse(Message):
    """Response to a `CompactionRequest`."""

    header: ResponseHeader = message(1, ResponseHeader)


# --- Watch -------------------------------------------------------------------------------------------


class WatchCreateRequest(Message):
    """Request to start watching a key or a range of keys."""

    NOPUT = 0
    NODELETE = 1

    key: bytes = bytes_(1)
    range_end: bytes = bytes_(2)
    start_revision: int = int64(3)
    progress_notify: bool = boolean(4)
    filters: list[int] = repeated_enum(5)
    """The event types to omit: NOPUT, NODELETE or both."""
    prev_kv: bool = boolean(6)
    watch_id: int = int64(7)
    fragment: bool = boolean(8)


class WatchCancelRequest(Message):
    """Request to cancel a watch."""

    watch_id: int = int64(1)


class WatchProgressRequest(Message):
    """Request for a progress notification that reports the revision which a watch stream has reached."""


class WatchRequest(Message):
    """A client message on a watch stream. Exactly one field is set."""

    create_request: WatchCreateRequest = message(1, WatchCreateRequest)
    cancel_request: WatchCancelRequest = message(2, WatchCancelRequest)
    progress_request: WatchProgressRequest = message(3, WatchProgressRequest)


class WatchResponse(Message):
    """A server message on a watch stream: events, progress, or the creation or cancellation of a watch."""

    header: ResponseHeader = message(1, ResponseHeader)
    watch_id: int = int64(2)
    created: bool = boolean(3)
    canceled: bool = boolean(4)
    compact_revision: int = int64(5)
    cancel_reason: str = string(6)
    fragment: bool = boolean(7)
    events: list[Event] = repeated_message(11, Event)


# --- Lease -------------------------------------------------------------------------------------------


class LeaseGrantRequest(Message):
    """Request to create a lease with a TTL in seconds. If `ID` is 0, the server chooses the ID."""

    TTL: int = int64(1)
    ID: int = int64(2)


class LeaseGrantResponse(Message):
    """The ID and TTL in seconds of a newly granted lease."""

    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)
    error: str = string(4)


class LeaseRevokeRequest(Message):
    """Request to revoke a lease and delete the keys attached to it."""

    ID: int = int64(1)


class LeaseRevokeResponse(Message):
    """Response to a `LeaseRevokeRequest`."""

    header: ResponseHeader = message(1, ResponseHeader)


class LeaseKeepAliveRequest(Message):
    """Request to renew a lease."""

    ID: int = int64(1)


class LeaseKeepAliveResponse(Message):
    """The new TTL of a renewed lease, in seconds. It is 0 if the lease no longer exists."""

    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)


class LeaseTimeToLiveRequest(Message):
    """Request for the remaining TTL of a lease and, optionally, its keys."""

    ID: int = int64(1)
    keys: bool = boolean(2)


class LeaseTimeToLiveResponse(Message):
    """The remaining and granted TTL of a lease in seconds, with its keys if they were requested."""

    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)
    grantedTTL: int = int64(4)
    keys: list[bytes] = repeated_bytes(5)


class LeaseLeasesRequest(Message):
    """Request to list all leases."""


class LeaseStatus(Message):
    """The ID of one lease in etcd's response to a request to list all leases."""

    ID: int = int64(1)


class LeaseLeasesResponse(Message):
    """The list of all leases."""

    header: ResponseHeader = message(1, ResponseHeader)
    leases: list[LeaseStatus] = repeated_message(2, LeaseStatus)


# --- Cluster, Maintenance, Auth ----------------------------------------------------------------------


class Member(Message):
    """A cluster member with its name and URLs, as the etcd API reports it."""

    ID: int = uint64(1)
    name: str = string(2)
    peerURLs: list[str] = repeated_string(3)
    clientURLs: list[str] = repeated_string(4)
    isLearner: bool = boolean(5)


class MemberListRequest(Message):
    """Request to list the members of the cluster."""

    linearizable: bool = boolean(1)


class MemberListResponse(Message):
    """The list of cluster members."""

    header: ResponseHeader = message(1, ResponseHeader)
    members: list[Member] = repeated_message(2, Member)


class StatusRequest(Message):
    """Request for the status of one member."""


class DowngradeInfo(Message):
    """Reports whether a cluster downgrade is in progress, and its target version."""

    enabled: bool = boolean(1)
    targetVersion: str = string(2)


class StatusResponse(Message):
    """The status of one member: its version, database size, leader and Raft progress."""

    header: ResponseHeader = message(1, ResponseHeader)
    version: str = string(2)
    dbSize: int = int64(3)
    leader: int = uint64(4)
    raftIndex: int = uint64(5)
    raftTerm: int = uint64(6)
    raftAppliedIndex: int = uint64(7)
    errors: list[str] = repeated_string(8)
    dbSizeInUse: int = int64(9)
    isLearner: bool = boolean(10)
    storageVersion: str = string(11)
    dbSizeQuota: int = int64(12)
    downgradeInfo: DowngradeInfo = message(13, DowngradeInfo)


class AuthenticateRequest(Message):
    """Request to exchange a user name and password for an auth token."""

    name: str = string(1)
    password: str = string(2)


class AuthenticateResponse(Message):
    """The auth token issued for an `AuthenticateRequest`."""

    header: ResponseHeader = message(1, ResponseHeader)
    token: str = string(2)


__all__ = [
    "AuthenticateRequest",
    "AuthenticateResponse",
    "CompactionRequest",
    "CompactionResponse",
    "Compare",
    "DeleteRangeRequest",
    "DeleteRangeResponse",
    "DowngradeInfo",
    "Event",
    "KeyValue",
    "LeaseGrantRequest",
    "LeaseGrantResponse",
    "LeaseKeepAliveRequest",
    "LeaseKeepAliveResponse",
    "LeaseLeasesRequest",
    "LeaseLeasesResponse",
    "LeaseRevokeRequest",
    "LeaseRevokeResponse",
    "LeaseStatus",
    "LeaseTimeToLiveRequest",
    "LeaseTimeToLiveResponse",
    "MalformedMessage",
    "Member",
    "MemberListRequest",
    "MemberListResponse",
    "PutRequest",
    "PutResponse",
    "RangeRequest",
    "RangeResponse",
    "RequestOp",
    "ResponseHeader",
    "ResponseOp",
    "StatusRequest",
    "StatusResponse",
    "TxnRequest",
    "TxnResponse",
    "WatchCancelRequest",
    "WatchCreateRequest",
    "WatchProgressRequest",
    "WatchRequest",
    "WatchResponse",
]

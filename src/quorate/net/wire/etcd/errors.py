"""Errors of the etcd v3 API, each with its gRPC status code and the exact message that etcd clients match.

Source: etcd's `api/v3rpc/rpctypes/error.go`. `RESPONSE_TOO_LARGE` and `TOO_MUCH_TO_COMPARE` are specific to Quorate.
"""

from __future__ import annotations

import enum

from quorate.net.grpc.status import Code


class EtcdError(enum.Enum):
    """The reason why an etcd request failed, as a pair of gRPC status code and message."""

    MALFORMED = (Code.INTERNAL, "grpc: error unmarshalling request")
    EMPTY_KEY = (Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
    KEY_NOT_FOUND = (Code.INVALID_ARGUMENT, "etcdserver: key not found")
    VALUE_PROVIDED = (Code.INVALID_ARGUMENT, "etcdserver: value is provided")
    LEASE_PROVIDED = (Code.INVALID_ARGUMENT, "etcdserver: lease is provided")
    TOO_MANY_OPS = (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
    DUPLICATE_KEY = (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")
    INVALID_SORT_OPTION = (Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")
    COMPACTED = (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
    FUTURE_REVISION = (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
    NO_SPACE = (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
    OUT_OF_DESCRIPTORS = (Code.RESOURCE_EXHAUSTED, "etcdserver: too many open files: no file descriptor for the WAL")
    LEASE_NOT_FOUND = (Code.NOT_FOUND, "etcdserver: requested lease not found")
    LEASE_EXISTS = (Code.FAILED_PRECONDITION, "etcdserver: lease already exists")
    LEASE_TTL_TOO_LARGE = (Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
    REQUEST_TOO_LARGE = (Code.INVALID_ARGUMENT, "etcdserver: request is too large")
    TOO_MANY_REQUESTS = (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    TOO_MUCH_TO_COMPARE = (Code.RESOURCE_EXHAUSTED, "etcdserver: the compares of the transaction cover too many keys")
    RESPONSE_TOO_LARGE = (
        Code.RESOURCE_EXHAUSTED,
        "etcdserver: the request was done, but its answer is too large to be given",
    )
    MEMBER_BAD_URLS = (Code.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")
    MEMBER_NOT_FOUND = (Code.NOT_FOUND, "etcdserver: member not found")
    MEMBER_NOT_LEARNER = (Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member")
    PEER_URL_EXISTS = (Code.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists")
    NOT_ENOUGH_STARTED = (
        Code.FAILED_PRECONDITION,
        "etcdserver: re-configuration failed due to not enough started members",
    )
    LEARNER_NOT_READY = (
        Code.FAILED_PRECONDITION,
        "etcdserver: can only promote a learner member which is in sync with leader",
    )
    NOT_LEADER = (Code.FAILED_PRECONDITION, "etcdserver: not leader")
    BAD_TRANSFEREE = (Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
    WRONG_DOWNGRADE_VERSION = (Code.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
    INVALID_DOWNGRADE = (Code.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
    NO_DOWNGRADE = (Code.FAILED_PRECONDITION, "etcdserver: no inflight downgrade job")
    UNHEALTHY = (Code.UNAVAILABLE, "etcdserver: unhealthy cluster")
    CORRUPT = (Code.DATA_LOSS, "etcdserver: corrupt cluster")
    AUTH_NOT_ENABLED = (Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
    AUTH_FAILED = (Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")
    AUTH_REVISION_OLD = (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")
    INVALID_TOKEN = (Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    INVALID_AUTH_MANAGEMENT = (Code.INVALID_ARGUMENT, "etcdserver: invalid auth management")
    PERMISSION_DENIED = (Code.PERMISSION_DENIED, "etcdserver: permission denied")
    NO_USER = (Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
    USER_EXISTS = (Code.FAILED_PRECONDITION, "etcdserver: user name already exists")
    USER_NOT_FOUND = (Code.FAILED_PRECONDITION, "etcdserver: user name not found")
    EMPTY_ROLE_NAME = (Code.INVALID_ARGUMENT, "etcdserver: role name is empty")
    ROLE_EXISTS = (Code.FAILED_PRECONDITION, "etcdserver: role name already exists")
    ROLE_NOT_FOUND = (Code.FAILED_PRECONDITION, "etcdserver: role name not found")
    ROLE_NOT_GRANTED = (Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user")
    PERMISSION_NOT_GIVEN = (Code.INVALID_ARGUMENT, "etcdserver: permission not given")
    PERMISSION_NOT_GRANTED = (Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role")
    NO_ROOT_USER = (Code.FAILED_PRECONDITION, "etcdserver: root user does not exist")
    NO_ROOT_ROLE = (Code.FAILED_PRECONDITION, "etcdserver: root user does not have root role")
    # etcd assigns no status code to the next three errors, so gRPC reports them as UNKNOWN.
    USER_WITHOUT_PASSWORD = (
        Code.UNKNOWN,
        "auth: authentication failed, password was given for no password user",
    )
    PASSWORD_TOO_LONG = (Code.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
    CANNOT_SIGN = (Code.UNKNOWN, "auth: token signing attempted with verify-only key")
    NO_LEADER = (Code.UNAVAILABLE, "etcdserver: no leader")
    LEADER_CHANGED = (Code.UNAVAILABLE, "etcdserver: leader changed")
    STOPPED = (Code.UNAVAILABLE, "etcdserver: server stopped")
    TIMEOUT = (Code.UNAVAILABLE, "etcdserver: request timed out")
    TIMEOUT_LEADER_FAILED = (
        Code.UNAVAILABLE,
        "etcdserver: request timed out, possibly due to previous leader failure",
    )
    TIMEOUT_CONNECTION_LOST = (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to connection lost")

    @property
    def code(self) -> Code:
        return self.value[0]

    @property
    def message(self) -> str:
        return self.value[1]

    @property
    def reason(self) -> str:
        """The error as grpc-go formats it. etcd uses this form when it embeds an error in a successful response."""
        code = "".join(word.capitalize() for word in self.code.name.split("_"))
        return f"rpc error: code = {code} desc = {self.message}"


class EtcdRequestError(Exception):
    """Raised to reject a request with an `EtcdError`."""

    def __init__(self, error: EtcdError) -> None:
        super().__init__(error.message)
        self.error = error

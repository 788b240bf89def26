"""Password authentication for the etcd client: obtains auth tokens and renews them.

etcd issues a token in exchange for a user name and password. The token becomes invalid a few minutes after its last
use, when a member restarts, and when users or roles change. A request that is rejected because of its token was not
executed, so the client resends it with a new token.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import AuthenticateRequest, AuthenticateResponse

PATH: Final = "/etcdserverpb.Auth/Authenticate"
_TOKEN_ERRORS: Final = frozenset(
    error.value for error in (EtcdError.INVALID_TOKEN, EtcdError.AUTH_REVISION_OLD, EtcdError.NO_USER)
)
_TRANSIENT_CODES: Final = frozenset({Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED})
"""A login that fails with one of these codes says nothing about the credentials."""


def is_token_error(error: GrpcError) -> bool:
    """Return whether the request was rejected because its auth token is missing or stale."""
    return (error.code, error.message) in _TOKEN_ERRORS


def may_be_token_error(cancel_reason: str) -> bool:
    """Return whether a new token might fix a rejected watch.

    etcd 3.5 also says "permission denied" for stale tokens.
    """
    return any(message in cancel_reason for _, message in (*_TOKEN_ERRORS, EtcdError.PERMISSION_DENIED.value))


class Authenticator:
    """Logs the etcd client in with a user name and password, and attaches the auth token to its gRPC channel."""

    def __init__(self, name: str, password: str) -> None:
        self._request = AuthenticateRequest(name=name, password=password).SerializeToString()
        self._login_lock = asyncio.Lock()
        self._incomplete_logins: WeakSet[Channel] = WeakSet()

    def lacks_token(self, channel: Channel) -> bool:
        """Return whether the channel has no token only because its last login is pending or failed transiently."""
        return channel in self._incomplete_logins

    async def log_in(self, channel: Channel, rejected_metadata: tuple[tuple[str, str], ...], timeout_s: float) -> None:
        """Attach a new token to the channel, unless another call has already replaced `rejected_metadata`.

        If authentication is disabled on the server, the channel is left without a token.

        Raises:
            GrpcError: The login failed.
        """
        async with self._login_lock:
            if channel.metadata is not rejected_metadata:
                return
            channel.metadata = ()  # etcd 3.4 rejects a login that still carries the old token
            self._incomplete_logins.add(channel)
            try:
                response = await channel.unary(PATH, self._request, timeout_s)
            except GrpcError as error:
                if error.code not in _TRANSIENT_CODES:
                    self._incomplete_logins.discard(channel)
                if (error.code, error.message) != EtcdError.AUTH_NOT_ENABLED.value:
                    raise
            else:
                self._incomplete_logins.discard(channel)
                channel.metadata = (("token", AuthenticateResponse.FromString(response).token),)

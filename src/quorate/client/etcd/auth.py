"""A user of etcd, whose calls carry a token.

etcd gives a token for a name and password.  It forgets the token some minutes after its last use, when a member
restarts, and when anybody changes users or roles.  A call that was refused for its token was not done: it is sent again
with a new one.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import AuthenticateRequest, AuthenticateResponse

PATH: Final = "/etcdserverpb.Auth/Authenticate"
_WANTS_TOKEN: Final = frozenset(
    error.value for error in (EtcdError.INVALID_TOKEN, EtcdError.AUTH_REVISION_OLD, EtcdError.NO_USER)
)
_PASSING: Final = frozenset({Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED})
"""A login that fails with one of these says nothing about the user."""


def wants_token(error: GrpcError) -> bool:
    """The call was refused, and may not be with a new token."""
    return (error.code, error.message) in _WANTS_TOKEN


def may_want_token(cancel_reason: str) -> bool:
    """A watch was refused, and may not be with a new token: etcd 3.5 says "permission denied" of old ones too."""
    return any(message in cancel_reason for _, message in (*_WANTS_TOKEN, EtcdError.PERMISSION_DENIED.value))


class User:
    """Logs in on channels."""

    def __init__(self, name: str, password: str) -> None:
        self._request = AuthenticateRequest(name=name, password=password).SerializeToString()
        self._logging_in = asyncio.Lock()
        self._unanswered: WeakSet[Channel] = WeakSet()

    def lacks_token(self, channel: Channel) -> bool:
        """Whether the channel has no token only because its last login has got no answer."""
        return channel in self._unanswered

    async def log_in(self, channel: Channel, refused: tuple[tuple[str, str], ...], limit_s: float) -> None:
        """Give the channel a token, unless its metadata have changed since they were `refused`.  Raises GrpcError.

        Where etcd has no users, the channel goes without.
        """
        async with self._logging_in:
            if channel.metadata is not refused:
                return
            channel.metadata = ()  # etcd 3.4 refuses to log in who still shows the old one
            self._unanswered.add(channel)
            try:
                answer = await channel.unary(PATH, self._request, limit_s)
            except GrpcError as error:
                if error.code not in _PASSING:
                    self._unanswered.discard(channel)
                if (error.code, error.message) != EtcdError.AUTH_NOT_ENABLED.value:
                    raise
            else:
                self._unanswered.discard(channel)
                channel.metadata = (("token", AuthenticateResponse.FromString(answer).token),)

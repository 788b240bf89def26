"""Connects to another node and runs the dialing side of the handshake, with TLS and a shared secret if configured."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec

from quorate.common.runtime.framing import FrameEncoder
from quorate.common.security.principal import Principal, principal_of
from quorate.net.peer.connection import HANDSHAKE_TIMEOUT_S, MAX_HANDSHAKE_FRAME_BYTES, read_frame
from quorate.net.peer.handshake import Handshake, NodeTls
from quorate.net.peer.handshake_messages import ConnectionPurpose, Hello
from quorate.net.peer.shared_secret_auth import AuthRequest, AuthResponse, ClientAuthenticator
from quorate.net.resolver import TLS_MISMATCH_ERRORS, connect_to_any, resolve
from quorate.net.tls.credentials import TlsContext


def dial_contexts(tls: NodeTls | None) -> tuple[TlsContext | None, ...]:
    """Return the TLS contexts to try, in order, when dialing a peer. None stands for plaintext."""
    if tls is None:
        return (None,)
    return (tls.client_context, None) if tls.credentials.allows_plaintext else (tls.client_context,)


class ClientHandshake:
    """The dialing node's side of the handshake between nodes, which produces the frames to send until a reply."""

    def __init__(
        self,
        handshake: Handshake,
        to_node: int,
        purpose: ConnectionPurpose,
        principal: Principal,
        is_replacement: bool = False,
    ) -> None:
        """Prepare the first frame. Raise `HandshakeError` if the peer's certificate is not for `to_node`."""
        handshake.verify_certificate(principal, to_node)
        self.principal = principal
        hello = msgspec.structs.replace(handshake.hello(to_node, purpose), is_replacement=is_replacement)
        self._authenticator = None
        self.first_frame: Hello | AuthRequest = hello
        """The frame that opens the handshake."""
        if handshake.secret is not None:
            self._authenticator = ClientAuthenticator(handshake.secret, to_node, msgspec.msgpack.encode(hello))
            self.first_frame = self._authenticator.request

    def next_frame(self, body: bytes) -> AuthResponse | None:
        """Return the next frame to send, or None if `body` is the reply to the `Hello`. May raise `HandshakeError`."""
        authenticator, self._authenticator = self._authenticator, None
        return None if authenticator is None else authenticator.respond(body)


async def dial(
    handshake: Handshake, address: tuple[str, int], to_node: int, purpose: ConnectionPurpose
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bytes, Principal]:
    """Connect to a peer and send a `Hello`. Return the streams, the peer's unvalidated reply and its principal.

    Any error that the event loop raises for the address is propagated.

    Raises:
        HandshakeError: The peer failed authentication.
        TimeoutError: Connecting or the handshake took too long.
        FrameError: The reply is too large.
        EOFError: The peer closed the connection.
    """
    *earlier_contexts, last_context = dial_contexts(handshake.tls)
    for context in earlier_contexts:
        with contextlib.suppress(*TLS_MISMATCH_ERRORS):
            return await _dial_once(handshake, address, to_node, purpose, context)
    return await _dial_once(handshake, address, to_node, purpose, last_context)


async def _dial_once(
    handshake: Handshake, address: tuple[str, int], to_node: int, purpose: ConnectionPurpose, context: TlsContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bytes, Principal]:
    # The lookup does not count toward the timeout. While the first name server is down, every lookup takes 5 seconds or
    # more (etcd-io/etcd#9594), and the system's resolver has its own timeouts.
    ips = await resolve(address[0])
    async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
        reader, writer = await connect_to_any(asyncio.open_connection, ips, address, context)
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            handshake.check_revocation(writer.transport)
            client_handshake = ClientHandshake(handshake, to_node, purpose, principal_of(writer.transport))
            encoder = FrameEncoder()
            writer.write(encoder.encode(client_handshake.first_frame))
            reply_body = await read_frame(reader, MAX_HANDSHAKE_FRAME_BYTES)
            if (response := client_handshake.next_frame(reply_body)) is not None:
                writer.write(encoder.encode(response))
                reply_body = await read_frame(reader, MAX_HANDSHAKE_FRAME_BYTES)
            return reader, writer, reply_body, client_handshake.principal
    except BaseException:
        writer.transport.abort()
        raise

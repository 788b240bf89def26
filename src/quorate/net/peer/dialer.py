"""How this node reaches another: over TLS if it has certificates, and with a proof if the cluster has a secret."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Final

import msgspec

from quorate.net.framing import FrameEncoder
from quorate.net.peer.connection import HANDSHAKE_FRAME_BYTES, HANDSHAKE_TIMEOUT_S, read_frame
from quorate.net.peer.handshake import Handshake, NodeTls
from quorate.net.peer.handshake_messages import Hello, Purpose
from quorate.net.peer.shared_secret_auth import DiallingProof, Opening, Response
from quorate.net.tls.credentials import Context
from quorate.security.principal import Principal, principal_of

NO_TLS_THERE: Final = (ssl.SSLError, ConnectionResetError, ConnectionAbortedError, EOFError)
"""How a dialled connection ends where the other side speaks in the clear, or does not take our certificate."""


def ways(tls: NodeTls | None) -> tuple[Context | None, ...]:
    """How to speak with another node, to be tried in this order: contexts for TLS, and None for the clear."""
    if tls is None:
        return (None,)
    return (tls.dialling, None) if tls.credentials.takes_clear else (tls.dialling,)


class Introduction:
    """What this node says on a connection that it has dialled, until the other one answers its hello."""

    def __init__(
        self, handshake: Handshake, to_node: int, purpose: Purpose, reached: Principal, renews: bool = False
    ) -> None:
        """Raises HandshakeRefused where the certificate of whom it has reached is another one's."""
        handshake.recognise(reached, to_node)
        hello = msgspec.structs.replace(handshake.hello(to_node, purpose), renews=renews)
        self._proof = None
        self.first: Hello | Opening = hello
        """The first frame."""
        if handshake.secret is not None:
            self._proof = DiallingProof(handshake.secret, to_node, msgspec.msgpack.encode(hello))
            self.first = self._proof.opening

    def go_on(self, body: bytes) -> Response | None:
        """What to say next; None where `body` is the answer to the hello.  Raises HandshakeRefused."""
        proof, self._proof = self._proof, None
        return None if proof is None else proof.respond(body)


async def call(
    handshake: Handshake, address: tuple[str, int], to_node: int, purpose: Purpose
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bytes]:
    """Dial and say hello; the last is the answer, which is still to be judged.

    Raises HandshakeRefused, TimeoutError, FrameError, EOFError where the other side hung up, and whatever the event
    loop raises for an address.
    """
    *others, last = ways(handshake.tls)
    for context in others:
        with contextlib.suppress(*NO_TLS_THERE):
            return await _call(handshake, address, to_node, purpose, context)
    return await _call(handshake, address, to_node, purpose, last)


async def _call(
    handshake: Handshake, address: tuple[str, int], to_node: int, purpose: Purpose, context: Context | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bytes]:
    async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(*address, **tls_options(context))
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            introduction = Introduction(handshake, to_node, purpose, principal_of(writer.transport))
            encoder = FrameEncoder()
            writer.write(encoder.encode(introduction.first))
            answer = await read_frame(reader, HANDSHAKE_FRAME_BYTES)
            if (response := introduction.go_on(answer)) is not None:
                writer.write(encoder.encode(response))
                answer = await read_frame(reader, HANDSHAKE_FRAME_BYTES)
            return reader, writer, answer
    except BaseException:
        writer.transport.abort()
        raise


def tls_options(context: Context | None) -> dict[str, Context]:
    """For a loop's `create_connection`."""
    return {} if context is None else {"ssl": context}

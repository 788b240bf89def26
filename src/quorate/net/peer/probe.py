"""Asks who is at an address, without being let in: for one who wants to add a node, or to join."""

from __future__ import annotations

import asyncio

from quorate.net.framing import FrameError
from quorate.net.peer.dialer import call
from quorate.net.peer.handshake import Handshake, conclude_probe
from quorate.net.peer.handshake_messages import ANY_NODE, HandshakeRefused, Portrait, Purpose
from quorate.security.principal import principal_of


async def probe(address: tuple[str, int], handshake: Handshake, timeout_s: float) -> Portrait:
    """Who listens for peers at `address`.

    Raises OSError where nobody does, TimeoutError, and HandshakeRefused where it is no node
    of Quorate, or none of this cluster, or one of another wire version.
    """
    try:
        async with asyncio.timeout(timeout_s):
            _, writer, answer = await call(handshake, address, ANY_NODE, Purpose.PROBE)
    except EOFError:
        raise HandshakeRefused("it closed the connection during the handshake: its log says why") from None
    except FrameError as error:
        raise HandshakeRefused(f"the answer is not a Quorate handshake: {error}") from None
    writer.transport.abort()
    portrait = conclude_probe(answer)
    handshake.recognise(principal_of(writer.transport), portrait.node)
    return portrait

"""Asks the node at a peer address for its identity without being admitted, before adding it or joining its cluster."""

from __future__ import annotations

import asyncio

from quorate.common.runtime.framing import FrameError
from quorate.net.peer.dialer import dial
from quorate.net.peer.handshake import Handshake, parse_probe_reply
from quorate.net.peer.handshake_messages import ANY_NODE, ConnectionPurpose, HandshakeError, NodeInfo


async def probe(address: tuple[str, int], handshake: Handshake, timeout_s: float) -> NodeInfo:
    """Return the identity of the node whose peer port is at `address`.

    Raises:
        OSError: Nothing is listening at the address.
        TimeoutError: No reply arrived within `timeout_s`.
        HandshakeError: The other side is not a Quorate node, fails authentication for this cluster or uses another wire
            version.
    """
    try:
        async with asyncio.timeout(timeout_s):
            _, writer, reply_body, principal = await dial(handshake, address, ANY_NODE, ConnectionPurpose.PROBE)
    except EOFError:
        raise HandshakeError("it closed the connection during the handshake: see its log for the reason") from None
    except FrameError as error:
        raise HandshakeError(f"the reply is not a Quorate handshake: {error}") from None
    writer.transport.abort()
    node_info = parse_probe_reply(reply_body)
    handshake.verify_certificate(principal, node_info.node)
    return node_info

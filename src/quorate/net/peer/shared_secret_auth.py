"""Two nodes show each other that they know their cluster's secret, without saying it.

    dialling node                        accepting node
    Opening(to_node, nonce, proof)  ->
                                    <-   Challenge(nonce, proof); or nothing, and the end
    Response(proof, hello)          ->
                                    <-   as without a secret: Welcome, Unwelcome or Portrait

Whoever does not know the secret gets nothing but a closed connection.  Each proof covers all that was said before, both
nonces included, so nothing that was recorded can be used again.  `Opening` names the node that is meant: a stranger who
listens in the place of a node that is down can show it to no other.

The hello comes last, because to answer it is to act on it: a node is let in, or others are asked to let it in.  That is
one round trip more for each connection.  Messages cost nothing more, and are not protected: where others could read or
change them on their way, nodes need TLS.
"""

from __future__ import annotations

import hmac
from typing import Final, Protocol, TypeVar

import msgspec

from quorate.net.peer.handshake_messages import ANY_NODE, HandshakeRefused

NONCE_BYTES: Final = 16
_NOT_KNOWN: Final = "it does not know this cluster's secret: give every node the same `secret_file`"


class Opening(msgspec.Struct, frozen=True, tag="opening"):
    """First frame from the dialling node."""

    to_node: int
    """As in `Hello`."""
    nonce: bytes
    proof: bytes


class Challenge(msgspec.Struct, frozen=True, tag="challenge"):
    """The accepting node knows the secret.  Does the other one know it now, or did it hear `Opening` some time ago?"""

    nonce: bytes
    proof: bytes


class Response(msgspec.Struct, frozen=True, tag="response"):
    """It knows it now.  `hello` is the frame that stands first where there is no secret."""

    proof: bytes
    hello: bytes


Said = TypeVar("Said", Opening, Challenge, Response)


class RandomBytes(Protocol):
    """The part of `random.Random` that nonces come from."""

    def randbytes(self, n: int, /) -> bytes: ...


class Secret:
    """What every node of the cluster knows."""

    def __init__(self, key: bytes, random: RandomBytes) -> None:
        self._key = key
        self._random = random

    def nonce(self) -> bytes:
        return self._random.randbytes(NONCE_BYTES)

    def prove(self, *said: str | int | bytes) -> bytes:
        """Nobody else could say this."""
        return hmac.digest(self._key, msgspec.msgpack.encode(said), "sha256")

    def check(self, proof: bytes, *said: str | int | bytes) -> None:
        """Raises HandshakeRefused."""
        if not hmac.compare_digest(proof, self.prove(*said)):
            raise HandshakeRefused(_NOT_KNOWN)


class DiallingProof:
    """The dialling node's half, for one connection."""

    def __init__(self, secret: Secret, to_node: int, hello: bytes) -> None:
        self._secret = secret
        self._hello = hello
        nonce = secret.nonce()
        self.opening = Opening(to_node, nonce, secret.prove("opening", to_node, nonce))

    def respond(self, body: bytes) -> Response:
        """Raises HandshakeRefused."""
        challenge = _decode(body, Challenge)
        said = (self.opening.proof, challenge.nonce)
        self._secret.check(challenge.proof, "challenge", *said)
        return Response(self._secret.prove("response", *said, self._hello), self._hello)


class AcceptingProof:
    """The accepting node's half, for one connection."""

    def __init__(self, secret: Secret, node: int) -> None:
        """`node`: this one."""
        self._secret = secret
        self._node = node
        self._said: tuple[bytes, bytes] | None = None

    def hear(self, body: bytes) -> Challenge | bytes:
        """What to answer; or the hello, once it is proved.  Raises HandshakeRefused."""
        if self._said is None:
            opening = _decode(body, Opening)
            self._secret.check(opening.proof, "opening", opening.to_node, opening.nonce)
            if opening.to_node not in (self._node, ANY_NODE):
                raise HandshakeRefused(f"it wants node {opening.to_node}: check the members' addresses")
            self._said = opening.proof, self._secret.nonce()
            return Challenge(self._said[1], self._secret.prove("challenge", *self._said))
        response = _decode(body, Response)
        self._secret.check(response.proof, "response", *self._said, response.hello)
        return response.hello


def _decode(body: bytes, kind: type[Said]) -> Said:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise HandshakeRefused(_NOT_KNOWN) from None

"""Mutual challenge-response authentication of two nodes with the cluster's shared secret.

    dialing node                              accepting node
    AuthRequest(to_node, nonce, proof)  ->
                                        <-    AuthChallenge(nonce, proof), or close without a reply
    AuthResponse(proof, hello)          ->
                                        <-    HelloAck, HelloReject or NodeInfo, as without a secret

The secret is never sent, and a client that does not know it only sees the connection close. Each proof is an HMAC over
the exchange so far, including its nonces, so a recorded exchange cannot be replayed. `AuthRequest` names the intended
node, so an attacker that listens in place of a stopped node cannot relay it to another.

The `Hello` comes last because handling it has side effects: it admits a node or asks others to admit it. This costs one
extra round trip per connection. Later messages have no overhead and no protection, so use TLS if the network allows
eavesdropping or tampering.
"""

from __future__ import annotations

import codecs
import hmac
from typing import Final, Protocol, TypeVar

import msgspec

from quorate.net.peer.handshake_messages import ANY_NODE, HandshakeError, read_message_type

NONCE_BYTES: Final = 16
_WRONG_SECRET_MESSAGE: Final = "it does not know this cluster's secret: give every node the same `secret_file`"


class AuthRequest(msgspec.Struct, frozen=True, tag="AuthRequest"):
    """The first message of shared-secret authentication between nodes: the dialing node's nonce and proof."""

    to_node: int
    """The id of the intended node, as in `Hello`."""
    nonce: bytes
    proof: bytes


class AuthChallenge(msgspec.Struct, frozen=True, tag="AuthChallenge"):
    """The accepting node's proof of the cluster secret, with a fresh nonce to rule out a replayed `AuthRequest`."""

    nonce: bytes
    proof: bytes


class AuthResponse(msgspec.Struct, frozen=True, tag="AuthResponse"):
    """The dialing node's proof of the cluster secret in response to `AuthChallenge`, with its encoded `Hello`."""

    proof: bytes
    hello: bytes


AuthMessageT = TypeVar("AuthMessageT", AuthRequest, AuthChallenge, AuthResponse)


class RandomBytes(Protocol):
    """The source of random bytes for nonces, which is a subset of `random.Random`."""

    def randbytes(self, n: int, /) -> bytes: ...


class SharedSecret:
    """The key shared by all nodes of a cluster, with methods to create nonces and to sign and verify proofs."""

    def __init__(self, key: bytes, random: RandomBytes) -> None:
        self._key = key
        # Files with and without a byte order mark hold the same secret. Each node still signs with its file's exact
        # bytes, because earlier releases accept nothing else during a rolling upgrade.
        unmarked = key.removeprefix(codecs.BOM_UTF8).strip()
        self._accepted_keys = dict.fromkeys((key, unmarked, codecs.BOM_UTF8 + unmarked))
        self._random = random

    def new_nonce(self) -> bytes:
        return self._random.randbytes(NONCE_BYTES)

    def sign(self, *transcript: str | int | bytes) -> bytes:
        """Return the HMAC-SHA256 of `transcript`."""
        return hmac.digest(self._key, msgspec.msgpack.encode(transcript), "sha256")

    def verify(self, proof: bytes, *transcript: str | int | bytes) -> None:
        """Raise `HandshakeError` unless `proof` is the HMAC of `transcript`."""
        message = msgspec.msgpack.encode(transcript)
        if not any(hmac.compare_digest(proof, hmac.digest(key, message, "sha256")) for key in self._accepted_keys):
            raise HandshakeError(_WRONG_SECRET_MESSAGE)


class ClientAuthenticator:
    """The dialing node's side of shared-secret authentication for one connection."""

    def __init__(self, secret: SharedSecret, to_node: int, hello: bytes) -> None:
        self._secret = secret
        self._hello = hello
        nonce = secret.new_nonce()
        self.request = AuthRequest(to_node, nonce, secret.sign("request", to_node, nonce))

    def respond(self, body: bytes) -> AuthResponse:
        """Verify the challenge in `body` and return the response. Raise `HandshakeError` if it is invalid."""
        challenge = _decode(body, AuthChallenge)
        transcript = (self.request.proof, challenge.nonce)
        self._secret.verify(challenge.proof, "challenge", *transcript)
        return AuthResponse(self._secret.sign("response", *transcript, self._hello), self._hello)


class ServerAuthenticator:
    """The accepting node's side of shared-secret authentication for one connection."""

    def __init__(self, secret: SharedSecret, node: int) -> None:
        """Create the authenticator for the local node, whose id is `node`."""
        self._secret = secret
        self._node = node
        self._transcript: tuple[bytes, bytes] | None = None

    def on_frame(self, body: bytes) -> AuthChallenge | bytes:
        """Return the challenge to send, or the encoded `Hello` once the peer is authenticated.

        May raise `HandshakeError`.
        """
        if self._transcript is None:
            request = _decode(body, AuthRequest)
            self._secret.verify(request.proof, "request", request.to_node, request.nonce)
            if request.to_node not in (self._node, ANY_NODE):
                raise HandshakeError(f"it tried to reach node {request.to_node}: check the members' addresses")
            self._transcript = request.proof, self._secret.new_nonce()
            return AuthChallenge(self._transcript[1], self._secret.sign("challenge", *self._transcript))
        response = _decode(body, AuthResponse)
        self._secret.verify(response.proof, "response", *self._transcript, response.hello)
        return response.hello


def _decode(body: bytes, message_type: type[AuthMessageT]) -> AuthMessageT:
    try:
        read_message_type(body)
        return msgspec.msgpack.decode(body, type=message_type)
    except msgspec.DecodeError:
        raise HandshakeError(_WRONG_SECRET_MESSAGE) from None

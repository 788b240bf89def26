"""The peer handshake, in which two nodes check each other's identity, cluster, versions and membership.

    dialing node                       accepting node
    Hello(purpose=messages)      ->
                                 <-    HelloAck, or HelloReject with the reason and then close
    Hello(purpose=probe)         ->
                                 <-    NodeInfo, even for a non-member, and then close

If the cluster has a shared secret, both nodes first prove that they know it (see `shared_secret_auth`). If they use
TLS, their certificates must name them. A node that fails authentication gets no reply.

The dialing node states its identity, the node that it wants to reach and the versions that it supports. The accepting
node replies with its own identity or a rejection, and either side may reject the other. This module checks everything
that does not depend on the membership: the wire version, formats, cluster, protocol, services and node id. The node's
`PeerAuthorizer` decides whether the peer is a member with this incarnation. It is consulted on every handshake, because
the membership changes at runtime.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import msgspec

from quorate._version import __version__
from quorate.common.docs_links import docs_link
from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal, Transport
from quorate.net.peer.handshake_messages import (
    ANY_NODE,
    ConnectionPurpose,
    HandshakeError,
    Hello,
    HelloAck,
    HelloReject,
    NodeInfo,
    PeerIdentity,
    RejectionCode,
    read_message_type,
)
from quorate.net.peer.shared_secret_auth import AuthRequest, SharedSecret
from quorate.net.tls.credentials import TlsContext, TlsCredentials
from quorate.storage.datadir.metadata import is_incarnation

WIRE_VERSION: Final = 7
"""The version of the framing and of this handshake. It can stay the same as long as nodes can exchange their supported
formats.
"""
_ADDRESS_PATTERN: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})", re.ASCII)


class _HelloPreamble(msgspec.Struct, frozen=True):
    """The fields in every version of a peer's `Hello` message, which distinguish a version mismatch from garbage."""

    wire_version: int
    release: str


_PREAMBLE_DECODER = msgspec.msgpack.Decoder(_HelloPreamble)
_HELLO_DECODER = msgspec.msgpack.Decoder(Hello)
_REPLY_DECODER = msgspec.msgpack.Decoder(HelloAck | HelloReject)
_PROBE_REPLY_DECODER = msgspec.msgpack.Decoder(NodeInfo | HelloReject)


@dataclass(frozen=True, slots=True)
class LocalIdentity:
    """The cluster, node ID and versions that this node presents to its peers. `Hello` documents the fields."""

    cluster: str
    protocol: str
    node: int
    incarnation: str
    address: str
    admin: str = ""
    cluster_id: str = ""
    founders: Mapping[int, str] = field(default_factory=dict)
    joining: bool = False
    is_data_node: bool = False
    configured_founders: Sequence[int] = ()
    listeners: Mapping[str, str] = field(default_factory=dict)
    credentials: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    release: str = __version__
    formats: tuple[int, int] = (OLDEST, NEWEST)
    format: int = OLDEST
    """The format that this node currently writes."""
    has_fixed_services: bool = False
    """Whether this node can run only `services`, as when it is embedded in an application."""

    def fields_for(self, message_type: type[msgspec.Struct]) -> dict[str, Any]:
        """Return the fields that this identity has in common with a handshake message."""
        return {name: getattr(self, name) for name in message_type.__struct_fields__ if hasattr(self, name)}


class PeerAuthorizer(Protocol):
    """The interface through which the handshake gets the local identity and asks the node whether to admit a peer."""

    def local_identity(self) -> LocalIdentity:
        """Return this node's current identity.

        The cluster id and the founding members may change between handshakes.
        """
        ...

    def admit(self, peer: PeerIdentity) -> None:
        """Return normally if the peer may connect. Raise `HandshakeError` or OSError to reject it."""
        ...

    def is_member(self, node: int) -> bool:
        """Return whether `node` is a member. An admitted non-member is subject to lower size limits."""
        ...

    def is_from_earlier_cluster(self, peer: PeerIdentity) -> bool:
        """Return whether a peer with another cluster id belongs to a cluster that this node's cluster has replaced."""
        ...

    def on_rejected_by(self, peer: int, code: RejectionCode, cluster_id: str, reason: str) -> None:
        """Handle a rejection by the node at the address of `peer`. `cluster_id` is that of the rejecting node."""
        ...


class NodeTls(Protocol):
    """The interface that supplies the current server credentials and client TLS context for peer connections."""

    @property
    def credentials(self) -> TlsCredentials:
        """The credentials for incoming connections."""
        ...

    @property
    def client_context(self) -> TlsContext | None:
        """The TLS context for outgoing connections."""
        ...


def make_hello(local: LocalIdentity, to_node: int, purpose: ConnectionPurpose) -> Hello:
    """Return the `Hello` that opens a connection to `to_node`."""
    return Hello(wire_version=WIRE_VERSION, to_node=to_node, purpose=purpose, **local.fields_for(Hello))


def parse_probe_reply(body: bytes) -> NodeInfo:
    """Decode the reply to a probe. Raise `HandshakeError` if it is a rejection, invalid or of another wire version."""
    reply: NodeInfo | HelloReject
    try:
        read_message_type(body)
        reply = _PROBE_REPLY_DECODER.decode(body)
    except msgspec.DecodeError as error:
        raise HandshakeError(f"the reply is not a Quorate handshake: {error}") from None
    if isinstance(reply, HelloReject):
        raise HandshakeError(f"it rejected this node: {reply.reason}", reply.code)
    if reply.wire_version != WIRE_VERSION:
        raise HandshakeError(
            f"it runs Quorate {reply.release} with wire version {reply.wire_version}, but this node uses wire version "
            f"{WIRE_VERSION}: both must run the same version",
            RejectionCode.INCOMPATIBLE,
        )
    return reply


@dataclass(frozen=True, slots=True)
class Handshake:
    """Builds and validates the peer handshake's messages for the dialing and the accepting side, without I/O."""

    authorizer: PeerAuthorizer
    secret: SharedSecret | None = None
    """The cluster's shared secret, if it has one."""
    tls: NodeTls | None = None
    has_data_certificate: Callable[[], bool] = lambda: False
    """Returns whether this node's own certificate is that of a data node."""

    def verify_certificate(self, principal: Principal, node: int = ANY_NODE) -> None:
        """Raise `HandshakeError` unless the peer's certificate names `node` of this cluster.

        For `ANY_NODE`, any node of this cluster is accepted.

        A plaintext peer has no certificate and passes, because the caller has already decided whether to allow
        plaintext.
        """
        if principal.auth_method is not AuthMethod.CERTIFICATE:
            return
        cluster, holder = self.authorizer.local_identity().cluster, principal.identity
        if holder is None or holder.cluster != cluster or not holder.is_node or node not in (ANY_NODE, holder.node):
            actual_name = repr(principal.name) if holder is None else holder.uri
            expected_uri = f"quorate://{cluster}/node/{'ID' if node == ANY_NODE else node}"
            raise HandshakeError(
                f"its certificate is for {actual_name}, but must include the URI {expected_uri} among its names: "
                f"create one with `quorate certs node` ({docs_link('operations/tls.md')})"
            )

    def check_revocation(self, transport: Transport) -> None:
        """Raise `HandshakeError` if the certificate of a dialed peer is revoked. `TlsAcceptor` checks callers."""
        if self.tls is not None and (ssl_object := transport.get_extra_info("ssl_object")) is not None:
            reason = self.tls.credentials.revocation_reason(ssl_object.getpeercert(binary_form=True))
            if reason is not None:
                raise HandshakeError(reason)

    def check_trust(self, transport: Transport) -> None:
        """Raise `HandshakeError` if a peer was dialed before a reload, and no current CA has signed its certificate."""
        if self.tls is None or (ssl_object := transport.get_extra_info("ssl_object")) is None:
            return
        was_reloaded = ssl_object.context is not self.tls.client_context
        if was_reloaded and not self.tls.credentials.is_trusted(ssl_object.getpeercert(binary_form=True)):
            raise HandshakeError("its certificate is no longer trusted")

    def hello(self, to_node: int, purpose: ConnectionPurpose) -> Hello:
        return make_hello(self.authorizer.local_identity(), to_node, purpose)

    def accept(self, body: bytes, principal: Principal = ANONYMOUS) -> tuple[Hello, HelloAck | NodeInfo]:
        """Validate a `Hello` and return it with the reply, which is `NodeInfo` for a probe.

        May raise `HandshakeError`.
        """
        local = self.authorizer.local_identity()
        hello = _decode_hello(body, local)
        self.verify_certificate(principal, hello.node)
        if hello.purpose is ConnectionPurpose.PROBE:
            return hello, NodeInfo(WIRE_VERSION, **local.fields_for(NodeInfo))
        _check_compatibility(hello, local)
        self._admit(hello, local, principal)
        # Admitting the last founding member forms the cluster, which changes this node's identity.
        return hello, HelloAck(**self.authorizer.local_identity().fields_for(HelloAck))

    def make_rejection(self, error: Exception) -> HelloReject:
        """Return the rejection to send if the handshake fails before `accept` returns."""
        code = error.code if isinstance(error, HandshakeError) else RejectionCode.OTHER
        return HelloReject(str(error), code, self.authorizer.local_identity().cluster_id)

    def verify_reply(self, to_node: int, body: bytes, principal: Principal = ANONYMOUS) -> HelloAck:
        """Validate the reply to this node's `Hello` and admit the peer.

        Raise `HandshakeError` if either side rejects the other.
        """
        reply: HelloAck | HelloReject
        try:
            read_message_type(body)
            reply = _REPLY_DECODER.decode(body)
        except msgspec.DecodeError as error:
            raise HandshakeError(f"the reply is not a Quorate handshake: {error}") from None
        if isinstance(reply, HelloReject):
            # Codes such as REMOVED stop this node for good, so only a core node is believed.
            code = RejectionCode.OTHER if principal.is_data_node else reply.code
            self.authorizer.on_rejected_by(to_node, code, reply.cluster_id, reply.reason)
            raise HandshakeError(f"it rejected this node: {reply.reason}", code)
        if reply.node != to_node:
            raise HandshakeError(
                f"node {reply.node} answered at the address of node {to_node}", RejectionCode.MISDIRECTED
            )
        self._admit(reply, self.authorizer.local_identity(), principal)
        return reply

    def _admit(self, remote: PeerIdentity, local: LocalIdentity, principal: Principal) -> None:
        _validate_identity(remote)
        if principal.is_data_node and not remote.is_data_node:
            raise HandshakeError(f"node {remote.node} has a data node's certificate, so it cannot be a core node")
        if (principal.is_data_node and not local.cluster_id) or (self.has_data_certificate() and not remote.cluster_id):
            raise HandshakeError("only a core node of a formed cluster can admit a node")
        if local.cluster_id and remote.cluster_id and remote.cluster_id != local.cluster_id:
            is_earlier = self.authorizer.is_from_earlier_cluster(remote)
            raise HandshakeError(
                f"node {remote.node} has cluster id {remote.cluster_id[:8]}, but node {local.node} has cluster id "
                f"{local.cluster_id[:8]}: a recovered cluster has a new id and does not accept nodes of the old one",
                RejectionCode.RECOVERED if is_earlier else RejectionCode.OTHER_CLUSTER,
            )
        oldest, newest = remote.formats
        # A node with an empty data directory adopts the cluster's format when it joins.
        can_adopt = not local.cluster_id and local.format < oldest <= local.formats[1]
        if not (oldest <= local.format <= newest or can_adopt):
            # Check only that the peer can read what this node writes. The peer checks the opposite direction.
            readable_formats = f"format {newest}" if oldest == newest else f"formats {oldest} to {newest}"
            raise HandshakeError(
                f"node {remote.node} runs Quorate {remote.release[:40]}, which reads {readable_formats}; node "
                f"{local.node} writes format {local.format}: give node {remote.node} "
                f"{'a newer' if newest < local.format else 'an older'} release ({docs_link('operations/upgrade.md')})",
                RejectionCode.INCOMPATIBLE,
            )
        peer = msgspec.structs.replace(remote, format=min(remote.format, local.formats[1]))
        try:
            self.authorizer.admit(peer)
        except OSError as error:
            # If the incarnation is not saved, the node could return with a wiped data directory undetected. The peer
            # will retry.
            raise HandshakeError(
                f"node {local.node} cannot save the incarnation of node {remote.node}: {error}"
            ) from None


def _decode_hello(body: bytes, local: LocalIdentity) -> Hello:
    try:
        if read_message_type(body) == AuthRequest.__struct_config__.tag:
            raise HandshakeError(
                "the dialing node has a secret, but this node has none: give every node the same `secret_file`"
            )
        # Decode only the preamble first, because the other fields may differ between versions.
        preamble = _PREAMBLE_DECODER.decode(body)
        if preamble.wire_version != WIRE_VERSION:
            raise HandshakeError(
                f"the dialing node uses wire version {preamble.wire_version}, but this node uses {WIRE_VERSION} "
                f"(Quorate {preamble.release[:40]} and {local.release})",
                RejectionCode.INCOMPATIBLE,
            )
        return _HELLO_DECODER.decode(body)
    except msgspec.DecodeError as error:
        raise HandshakeError(f"the first frame is not a Quorate handshake: {error}") from None


def _check_compatibility(hello: Hello, local: LocalIdentity) -> None:
    """Raise `HandshakeError` unless the cluster, services, protocol and node ids fit.

    Only the accepting side can check this.
    """
    if hello.cluster != local.cluster:
        raise HandshakeError(
            f"node {hello.node} belongs to cluster {hello.cluster!r}, but this node belongs to {local.cluster!r}",
            RejectionCode.OTHER_CLUSTER,
        )
    is_strict = _needs_same_services(hello, local)
    if is_strict and hello.services != local.services:
        raise HandshakeError(
            f"node {hello.node} serves {' and '.join(hello.services)}, but node {local.node} serves "
            f"{' and '.join(local.services)}: give every node the `services` with which the cluster was formed",
            RejectionCode.INCOMPATIBLE,
        )
    if hello.protocol != local.protocol and (
        is_strict or cluster_protocol(hello.protocol) != cluster_protocol(local.protocol)
    ):
        raise HandshakeError(
            f"node {hello.node} runs the protocol {hello.protocol[:80]}, but node {local.node} runs {local.protocol}: "
            "a cluster keeps its original protocol, so give a new node the same `protocol`",
            RejectionCode.INCOMPATIBLE,
        )
    if hello.to_node != local.node:
        raise HandshakeError(
            f"node {hello.node} tried to reach node {hello.to_node}, but this is node {local.node}: check the "
            "members' addresses",
            RejectionCode.MISDIRECTED,
        )
    if hello.node == local.node:
        raise HandshakeError(f"the dialing node claims to be node {hello.node}, which is this node")


def _needs_same_services(hello: Hello, local: LocalIdentity) -> bool:
    """Return whether one of the nodes takes its groups from its configuration, and not from the group directory.

    An embedded node always does. So does a founding member, until it has learned that its cluster has formed.
    """
    return (
        local.has_fixed_services
        or not (local.cluster_id or hello.cluster_id)
        or (not hello.cluster_id and hello.incarnation in local.founders.values())
        or (not local.cluster_id and local.incarnation in hello.founders.values())
    )


def cluster_protocol(spec: str) -> str:
    """Return the protocol of the cluster group, given a canonical list such as `cluster=raft,zookeeper=zab`."""
    return next((part.removeprefix("cluster=") for part in spec.split(",") if part.startswith("cluster=")), spec)


def _validate_identity(remote: PeerIdentity) -> None:
    """Raise `HandshakeError` if an id or the address is malformed."""
    if not is_incarnation(remote.incarnation):
        raise HandshakeError(
            f"node {remote.node} sent the incarnation {remote.incarnation[:40]!r}: it must be 32 hexadecimal digits"
        )
    if remote.cluster_id and not is_incarnation(remote.cluster_id):
        raise HandshakeError(
            f"node {remote.node} sent the cluster id {remote.cluster_id[:40]!r}: it must be 32 hexadecimal digits"
        )
    if not all(map(is_incarnation, remote.founders.values())):
        raise HandshakeError(f"node {remote.node} sent an invalid incarnation for a founding member")
    match = _ADDRESS_PATTERN.fullmatch(remote.address)
    if match is None or not 1 <= int(match[1]) <= 65535:
        raise HandshakeError(f'node {remote.node} sent the address {remote.address[:80]!r}: it must be "host:port"')

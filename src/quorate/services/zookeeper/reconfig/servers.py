"""Converts between the cluster's members and ZooKeeper's `server.ID=host:port:port:role;host:port` lines.

The first port is the peer port. Quorate has no election port, so the second is 0 unless a `reconfig` request named one.

Source: `QuorumPeer.QuorumServer` and `QuorumMaj` of ZooKeeper 3.8.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.net.wire.zookeeper.protocol import ReconfigRequest
from quorate.services.cluster_admin import Member, Membership, MembershipChanges

MAX_TEXT_BYTES: Final = 16 << 10
"""Limits each list of servers. The largest cluster with the longest host names needs a third of this."""

_HOST: Final = r"\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9._-]{1,253}"
_SERVER: Final = re.compile(
    rf"server\.(\d{{1,18}})\s*=\s*({_HOST}):(\d{{1,5}}):(\d{{1,5}})(?::(participant|observer))?"
    rf"(?:;(?:({_HOST}):)?(\d{{1,5}}))?",
    re.ASCII | re.IGNORECASE,
)
_LOOPBACK_BY_ALIAS: Final = MappingProxyType({"0.0.0.0": "127.0.0.1", "localhost": "127.0.0.1", "[::]": "[::1]"})


class Server(NamedTuple):
    """One server of a ZooKeeper configuration. IPv6 hosts are in brackets."""

    node: int
    host: str
    peer_port: int
    election_port: int
    is_voter: bool
    client_address: str
    """The host:port for clients, or an empty string if it is unknown."""

    def peer_address(self) -> str:
        """Return the address that peers connect to. A wildcard means the local machine, as it does to ZooKeeper."""
        host = self.host.lower()
        return f"{_LOOPBACK_BY_ALIAS.get(host, host)}:{self.peer_port}"

    def line(self) -> str:
        role = "participant" if self.is_voter else "observer"
        client = f";{self.client_address}" if self.client_address else ""
        return f"server.{self.node}={self.host}:{self.peer_port}:{self.election_port}:{role}{client}"


def parse_server(text: str) -> Server:
    """Parse one server. Raises `ValueError` if it is invalid."""
    match = _SERVER.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:100]!r} does not have the form server.ID=host:port:port[:role][;[host:]port]")
    node, host, peer_port, election_port, role, client_host, client_port = match.groups()
    if max(int(peer_port), int(election_port), int(client_port or 0)) > 65535 or int(peer_port) == int(election_port):
        raise ValueError(f"server {node} needs different peer and election ports, and no port may exceed 65535")
    client_address = f"{client_host or '0.0.0.0'}:{int(client_port)}" if client_port else ""
    is_voter = (role or "").lower() != "observer"
    return Server(int(node), host, int(peer_port), int(election_port), is_voter, client_address)


def parse_config(data: bytes) -> dict[int, Server]:
    """Return the servers in the data of `/zookeeper/config`. A client may have overwritten it, so skip other lines."""
    servers = {}
    for line in data[:MAX_TEXT_BYTES].decode("ascii", "replace").splitlines():
        with contextlib.suppress(ValueError):
            server = parse_server(line)
            servers[server.node] = server
    return servers


def format_config(membership: Membership, declared: Mapping[int, Server], with_client_addresses: bool) -> bytes:
    """Return the data of `/zookeeper/config`.

    Args:
        membership: The members and their version.
        declared: The servers as `reconfig` requests described them. They supply what the membership does not record:
            the spelling of the host, the election port, and the client address of a node that has not joined yet.
        with_client_addresses: Whether to list the addresses at which clients reach the servers.
    """
    lines = []
    for member in sorted(membership.members, key=lambda member: member.node):
        server = _server_of(member, membership)
        known = declared.get(member.node)
        if known is not None and known.peer_address() == server.peer_address():
            client_address = server.client_address if member.name else known.client_address
            server = known._replace(is_voter=server.is_voter, client_address=client_address)
        if not with_client_addresses:
            server = server._replace(client_address="")
        lines.append(server.line())
    return "\n".join([*lines, f"version={membership.version:x}"]).encode()


def _server_of(member: Member, membership: Membership) -> Server:
    host, _, port = member.address.rpartition(":")
    return Server(member.node, host, int(port), 0, member.node in membership.voters, member.client_address)


def plan_changes(request: ReconfigRequest, membership: Membership) -> tuple[MembershipChanges, dict[int, Server]]:
    """Return the changes that a request asks for, and the servers that it describes.

    Raises:
        ValueError: The request is malformed, or asks for a change that Quorate cannot make.
    """
    current = {member.node: _server_of(member, membership) for member in membership.members}
    if request.new_members is not None:
        items = [item for item in _split(request.new_members.replace(b"\n", b",")) if not item.startswith("version=")]
        servers = {server.node: server for server in map(parse_server, items)}
        leaving = set(current)
    else:
        servers = {server.node: server for server in map(parse_server, _split(request.joining))}
        ids = _split(request.leaving)
        if not all(item.isdigit() for item in ids):  # `int` alone would read "1_0" as 10.
            raise ValueError("leaving servers must be given by their numeric IDs")
        leaving = set(map(int, ids))
        if not all(server.client_address for server in servers.values()):
            raise ValueError("a joining server needs a client port")
    target = {node: server for node, server in current.items() if node not in leaving} | servers
    if not any(server.is_voter for server in target.values()):
        raise ValueError("the new configuration has no participant")
    for node in servers.keys() & current.keys():
        _check_update(current[node], servers[node])
    changes = MembershipChanges(
        membership.version,
        add={node: server.peer_address() for node, server in servers.items() if node not in current},
        promote=[node for node, server in servers.items() if server.is_voter and node not in membership.voters],
        remove=[node for node in current if node not in target],
    )
    return changes, servers


def _split(text: bytes | None) -> list[str]:
    if text is not None and len(text) > MAX_TEXT_BYTES:
        raise ValueError(f"a list of servers has {len(text)} bytes, but the limit is {MAX_TEXT_BYTES}")
    return [item for part in (text or b"").decode("ascii").split(",") if (item := part.strip())]


def _check_update(current: Server, wanted: Server) -> None:
    if current.is_voter and not wanted.is_voter:
        raise ValueError(f"node {current.node} cannot become an observer: remove it and add it again")
    client_ports = {server.client_address.rpartition(":")[2] for server in (current, wanted) if server.client_address}
    if current.peer_address() != wanted.peer_address() or len(client_ports) > 1:
        raise ValueError(f"node {current.node} has other addresses: change them in its configuration and restart it")

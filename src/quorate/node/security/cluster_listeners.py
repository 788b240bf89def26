"""Lists the listeners of all members, which the outbound policy refuses.

A peer states its `[listen]` section in every handshake. A new member's listeners are therefore known before it serves
clients, and those of a service before the service is enabled. The replicated membership stands in for a member that has
not connected since this node started.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache

from msgspec.structs import replace

from quorate.common.security.ip_addresses import parse_ip
from quorate.common.security.outbound_policy import ClusterListener, OutboundPolicy, parse_destination
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.address import parse_address, parse_advertised
from quorate.node.config.config import NodeConfig
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES, listeners_of


class ClusterListeners:
    """Builds the outbound policy from this node's configuration and its current knowledge of the cluster."""

    def __init__(
        self,
        config: NodeConfig,
        store: ClusterStore,
        admission: PeerAdmission,
        links: PeerTransport,
        served: Callable[[], Iterable[str]],
    ) -> None:
        """`served` returns the services whose clients this node serves."""
        self._config, self._store, self._admission, self._links, self._served = config, store, admission, links, served
        self.own = config.listen.to_text()
        """This node's addresses by listener. The test server replaces those that have port 0 once they are bound."""

    def addresses_of(self, node: int, listener: str) -> list[str]:
        """Return the addresses that this node or a connected member has configured for a listener."""
        stated = self.own if node == self._config.node else self._admission.peer_listeners.get(node, {})
        return stated[listener].split(",") if stated.get(listener) else []

    def policy(self) -> OutboundPolicy:
        """Return the policy for a connection that is opened now."""
        config, store = self._config, self._store
        # The ports of disabled services stay reachable, because other programs may use them.
        names = ("peer", "admin", *listeners_of({*store.directory.filter_services(SERVICES), *self._served()}))
        own_address = str(config.members[config.node])
        listeners = [*_parse_listeners(self.own, names, own_address, ())]
        # The host of the peer address need not be local. It may belong to a NAT gateway, with another port.
        listeners += [replace(each, hosts=("127.0.0.1",)) for each in listeners if each.is_wildcard]
        listeners += _parse_listeners({"peer": own_address}, names, own_address, ())
        for node, address in self._admission.addresses().items():
            link = self._links.links.get(node)
            ips = () if link is None else link.ips  # They still identify the member while the name server is down.
            if (stated := self._admission.peer_listeners.get(node)) is not None:
                listeners += _parse_listeners(stated, names, address, ips)
            elif (member := store.members.get(node) or store.leaving.get(node)) is not None:
                # The record does not say which addresses replace wildcards, so assume that all with its host do.
                host = member.address.rpartition(":")[0]
                clients = [each for _, each in member.client_addresses if each.rpartition(":")[0] == host]
                for recorded in (member.address, member.admin, *clients):
                    with suppress(ValueError):
                        listeners += [_listener(recorded, address, ips), _listener(recorded, address, ips, True)]
            listeners += _parse_listeners({"peer": address}, names, address, ips)
        members = (*store.members.values(), *store.leaving.values())
        for name, text in (*config.advertise.items(), *(each for other in members for each in other.client_addresses)):
            if name in names:
                with suppress(ValueError):  # The test server has port 0.
                    # A proxy on this machine usually listens on all of its addresses.
                    is_wildcard = text == config.advertise.get(name)
                    listeners.append(replace(_advertised_listener(text), is_wildcard=is_wildcard))
        return OutboundPolicy(
            tuple(dict.fromkeys(listeners)),
            tuple(map(parse_destination, config.outbound.deny)),
            tuple(map(parse_destination, config.outbound.exempt)),
        )


def _parse_listeners(
    addresses: Mapping[str, str], names: Iterable[str], peer_address: str, ips: tuple[str, ...]
) -> Iterator[ClusterListener]:
    for name in sorted(names):
        for address in addresses.get(name, "").split(","):
            with suppress(ValueError):  # The listener is disabled, or is unknown to the member's release.
                yield _listener(address, peer_address, ips)


@lru_cache(maxsize=256)
def _advertised_listener(text: str) -> ClusterListener:
    """Describe the address or URL that a member advertises to clients. Raises `ValueError`."""
    host, port = parse_advertised(text)[1]
    return ClusterListener(port, (host.lower(),), is_advertised=True)


@lru_cache(maxsize=256)
def _listener(address: str, peer_address: str, ips: tuple[str, ...], is_wildcard: bool = False) -> ClusterListener:
    """Describe a listener of the member at `peer_address`, whose host last had `ips`. Raises `ValueError`."""
    (host, port), member_host = parse_address(address), parse_address(peer_address).host
    if is_wildcard or _is_unspecified(host):
        return ClusterListener(port, (member_host, *ips), is_wildcard=True)
    return ClusterListener(port, (host, *ips) if host == member_host else (host,))


def _is_unspecified(host: str) -> bool:
    """Return whether `host` is a wildcard in any spelling, such as `0` or `::0`."""
    with suppress(ValueError):
        return parse_ip(host).is_unspecified
    return not host.strip("0.")

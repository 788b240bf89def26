"""Keeps a node's connections in step with the peers that `PeerAdmission` knows."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.listener import PeerListener
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_admission import PeerAdmission, parse_endpoint
from quorate.node.replication.driver import Driver
from quorate.node.replication.messages import BootstrapPeers


class PeerLinks:
    """Opens and closes the links to a node's peers."""

    def __init__(self, driver: Driver, admission: PeerAdmission, links: PeerTransport, listener: PeerListener) -> None:
        self._driver = driver
        self._admission = admission
        self._links = links
        self._listener = listener

    def update_links(self) -> None:
        """Open a link to every known peer, and close the links to all other nodes."""
        addresses = self._admission.addresses()
        for peer, address in addresses.items():
            self._links.set_peer(peer, parse_endpoint(address))
        for peer in [*self._links.links]:
            if peer not in addresses:
                self._links.remove(peer)
                self._listener.disconnect(peer)

    def force_reconnect(self) -> None:
        """Close the incoming connections, so that peers learn this node's new state from their next handshake."""
        for peer in self._admission.addresses():
            self._listener.disconnect(peer)

    def disconnect_all(self) -> None:
        """Close the connections in both directions. They are dialed again, so `PeerAdmission` must refuse them."""
        for peer in self._links.links:
            self._disconnect(peer)

    def fence(self, lost_incarnations: Mapping[str, NodeId]) -> None:
        """Reject the data directories that a shard recovery has declared lost, and close any connections to them."""
        for incarnation, peer in lost_incarnations.items():
            if incarnation not in self._admission.lost_incarnations:
                self._admission.fence({incarnation: peer})
                self._disconnect(peer)

    def _disconnect(self, peer: NodeId) -> None:
        if (link := self._links.links.get(peer)) is not None:
            link.abort("this node has closed it")
        self._listener.disconnect(peer)

    def send_bootstrap_peers(self) -> None:
        """While a cluster is forming, tell the other founding members which nodes this one has met."""
        incarnations = self._admission.bootstrap_peers()
        if incarnations is not None:
            for link in self._links.links.values():
                link.enqueue((CLUSTER_GROUP, BootstrapPeers(incarnations)))
            self._driver.schedule()

"""The rule that a protected cluster has no open door: which credentials a node requires, whatever its own settings.

Each node reports its configured credentials to the cluster group, which records those that all members require (see
`services.membership.credentials`). `decide` combines that record with the node's configuration. A node that requires a
credential but lacks the setting to check it refuses all callers of that listener. It still votes, so a mistake costs no
quorum.

The admin listener reaches all data, so it needs credentials as soon as anything does. That includes the users and ACLs
that clients store in a service, which no configuration mentions.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from functools import partial

from quorate.common.security.principal import AuthMethod, Principal
from quorate.common.security.required_credentials import (
    ADMIN_LOGIN,
    RequiredCredentials,
    certificate_on,
    listener_of,
)
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.wire.admin import CredentialStatus
from quorate.node.config.access import (
    configured_credentials,
    optional_credentials,
    optional_line,
    required_credentials,
)
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.config.security import CREDENTIAL_SETTINGS, ENFORCEABLE_WITHOUT_SETTING
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.api import stored_credentials
from quorate.services.membership.commands import CredentialReport
from quorate.services.membership.credentials import DATA_NODE_LISTENER, NO_REPORT, CredentialState
from quorate.services.membership.store import ClusterStore

_log = logging.getLogger(__name__)

FIRST_FORMAT = 27
"""The format from which members report their credentials. Until then, each enforces its own."""


def decide(
    own: frozenset[str], unchecked: Collection[str], cluster: Collection[str], of_peers: Collection[str]
) -> frozenset[str]:
    """Return the credentials that a node must require.

    Args:
        own: Those that its configuration requires.
        unchecked: Those without which it has served callers. It continues to, while a rolling restart adds them.
        cluster: Those that the cluster requires.
        of_peers: Those that any other member requires.
    """
    return own.union(cluster, (name for name in of_peers if name not in unchecked))


class CredentialRule:
    """Applies `decide` to the state of one node, and provides the node's report for the cluster group."""

    def __init__(self, config: NodeConfig, members: ClusterStore, groups: Mapping[int, ReplicatedGroup]) -> None:
        self._config, self._members, self._groups = config, members, groups
        self._own, self._optional = required_credentials(config), optional_credentials(config)
        self._checkable = configured_credentials(config) | ENFORCEABLE_WITHOUT_SETTING
        self._recovered = CredentialState()
        self._stated: dict[int, frozenset[str]] = {}
        """The credentials that each peer required at its last handshake."""
        self._stated_services: set[str] = set()
        """The services that store users or ACLs, according to any handshake."""
        self._unchecked: frozenset[str] = frozenset()
        self._served: frozenset[str] = frozenset()
        self._only_of_peers: set[str] = set()
        self._inputs: object = None
        self._listeners: dict[str, ConnectionShare] = {}
        self.required = RequiredCredentials(
            self._own, self._optional, frozenset(config.optional_credentials + config.insecure)
        )

    # --- inputs ------------------------------------------------------------------------------

    def on_recovered(self, state: CredentialState) -> None:
        """Use the state at the end of the recovered log until the cluster group has caught up, which needs a quorum."""
        report = state.reports.get(self._config.node, NO_REPORT)
        # The cluster may have adopted this node's last report while the node was down.
        self._recovered = state.with_required(report.required)
        self._unchecked = frozenset(report.unchecked)
        self.update(())

    def on_handshake(self, peer: int, is_data_node: bool, names: Collection[str]) -> None:
        """Record what a peer requires, which a new member must know before it has any replicated state."""
        names = {name for name in names if not is_data_node or listener_of(name) == DATA_NODE_LISTENER}
        services = names.intersection(map(listener_of, names))
        self._stated[peer] = frozenset(names - services)
        self._stated_services |= services
        self.update(self._served)

    def update(self, served: Collection[str]) -> None:
        """Apply the rule again. `served` has the services whose clients this node serves."""
        self._served = frozenset(served)
        # The first read index can precede the entry that forms the cluster, and so the list of members.
        is_current, state = self._is_current() and bool(self._members.members), self._state()
        inputs = is_current, state, self._members.version, self._served, dict(self._stated)
        if inputs == self._inputs:
            return
        self._inputs = inputs
        by_peer = {node: report.required for node, report in state.reports.items() if node != self._config.node}
        of_peers = {name for names in by_peer.values() for name in names}
        for peer, stated in self._stated.items():
            if not is_current or (peer not in by_peer and peer in self._members.members):
                of_peers |= stated
        names = decide(self._own, self._unchecked, state.required, of_peers)
        if is_current:
            # A new cluster would stay half open if a node exempted itself before it has heard from every core node.
            silent = self._members.members.keys() - {self._config.node, *by_peer, *self._stated}
            if all(each.is_data_node or not each.incarnation for each in map(self._members.require_member, silent)):
                in_use = {name for name in CREDENTIAL_SETTINGS if listener_of(name) in ("admin", *self._served)}
                self._unchecked |= in_use - names
            self._unchecked = self._unchecked.difference(state.required)
        self._only_of_peers = of_peers - names
        self._enforce(names)

    def _enforce(self, names: frozenset[str]) -> None:
        added = names - self.required.names
        self.required.update(names, self._optional - names)
        for name in sorted(added):
            if (connections := self._listeners.get(listener_of(name))) is not None:
                connections.evict_all()  # They were admitted without this credential.
            if name not in self._checkable and not (self._config.is_data_node and listener_of(name) != "objects"):
                _log.error("%s", self._describe_missing(name))

    def _is_current(self) -> bool:
        return CLUSTER_GROUP in self._groups and self._groups[CLUSTER_GROUP].has_applied_read_index

    def _state(self) -> CredentialState:
        return self._members.credentials if self._is_current() else self._recovered

    # --- enforcement -------------------------------------------------------------------------

    def guard(self, listener: str, connections: ConnectionShare) -> None:
        """Make a client listener refuse connections whose credentials the node cannot check, on every route."""
        self._listeners[listener] = connections
        connections.refusal = partial(self._refusal, listener)

    def problem_of(self, listener: str) -> str | None:
        """Return why the node refuses all clients of a listener, or would if its service were enabled."""
        return next(map(self._describe_missing, self._missing(listener)), None)

    def _refusal(self, listener: str, principal: Principal) -> str | None:
        if problem := self.problem_of(listener):
            return problem
        if certificate_on(listener) in self.required.names and principal.auth_method is not AuthMethod.CERTIFICATE:
            return "the cluster requires a client certificate"
        return None

    def _missing(self, listener: str) -> list[str]:
        return sorted(name for name in self.required.names - self._checkable if listener_of(name) == listener)

    def _describe_missing(self, name: str) -> str:
        refusal = (
            f"node {self._config.node} refuses all {listener_of(name)} clients, because the cluster requires {name}"
        )
        if name in self._optional:
            return f"{refusal} until every member lists it in optional_credentials"
        setting = CREDENTIAL_SETTINGS.get(name, "the setting of a newer release")
        return (
            f"{refusal}: add {setting}, and restart the node. To stop requiring it, add "
            f"{optional_line(self._config, name)} at the top of every member's file"
        )

    def protected_listeners(self) -> set[str]:
        """Return the listeners that need credentials for some or all of their data, as far as this node knows."""
        node, reports = self._config.node, self._state().reports
        of_peers = (name for peer, report in reports.items() if peer != node for name in report.protected_services)
        return {*map(listener_of, self.required.names), *self._protected_services(), *of_peers}

    def _protected_services(self) -> set[str]:
        """Return the services that store users or ACLs. A replica that is still replaying its log may not show them."""
        groups = [group for group in self._groups.values() if not group.is_one_of_shards]
        services = {group.service_name for group in groups if stored_credentials(group.store)}
        if not all(group.has_applied_read_index for group in groups):
            services.update(self._state().reports.get(self._config.node, NO_REPORT).protected_services)
            services.update(self._stated_services)
        return services

    # --- outputs -----------------------------------------------------------------------------

    def for_handshake(self) -> tuple[str, ...]:
        """Return the credentials and protected services to tell peers, except credentials that only a peer has."""
        return tuple(sorted(self._own.union(self._state().required, self._protected_services())))

    def due_report(self) -> CredentialReport | None:
        """Return this node's report, unless the cluster group has it already or cannot take it yet."""
        if not self._is_current() or self._groups[CLUSTER_GROUP].format() < FIRST_FORMAT:
            return None
        parts = self._own, self._optional, self._unchecked, self._protected_services()
        report = CredentialReport(*(tuple(sorted(part)) for part in parts))
        return None if report == self._state().reports.get(self._config.node, NO_REPORT) else report

    def describe(self) -> CredentialStatus:
        """Return the `credentials` field of the status document."""
        recorded = self._state().reports.get(self._config.node, NO_REPORT)
        missing = [name for listener in sorted(self._served) for name in self._missing(listener)]
        is_changed = ({*recorded.required} ^ self._own) - {ADMIN_LOGIN} or {*recorded.optional} != self._optional
        open_listeners = self._served if self.protected_listeners() else {*self._served, "admin"}
        return CredentialStatus(
            required=tuple(sorted(self.required.names)),
            missing={name: self._describe_missing(name) for name in missing},
            unenforced=tuple(sorted(name for name in self._only_of_peers if listener_of(name) in open_listeners)),
            optional=tuple(sorted(self._optional)),
            is_recorded=not is_changed or self.due_report() is None,
        )

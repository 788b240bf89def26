"""One picture of a cluster from what each of its nodes says about itself."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from quorate.cli.common.admin_client import (
    Endpoints,
    GroupStatus,
    MemberStatus,
    NoAnswer,
    NodeAnswer,
    NodeStatus,
    NotAllowed,
    NoTls,
    Unreachable,
    fetch_status,
    find_admin,
    reachable,
)
from quorate.cli.common.credentials import Access
from quorate.consensus.api.quorums import AtLeast, Flexible, Joint, Majority, Quorum
from quorate.node.config.address import Address, parse_address
from quorate.node.config.protocols import CLUSTER_GROUP, quorum_sizes

ANSWER_TIMEOUT_S = 2.0

MAX_ROUNDS = 3
"""Of asking the nodes that a better answer names.  One is the rule; more take members that change meanwhile."""


@dataclass(frozen=True, slots=True)
class NodeView:
    """One member: its answer, or why there is none."""

    node: int
    admin: Address | None
    answer: NodeAnswer | None
    problem: str = ""
    is_unreachable: bool = False
    """The request timed out or found no route."""
    lacks_tls: bool = False
    """The node answered the TLS handshake in plaintext."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """The leader that a quorum of the voters follows, itself included."""

    leader: int
    generation: int
    ready: bool
    term: tuple[str, str]
    """The generation in the protocol's own words, as in ("term", "7")."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """All members, sorted by id."""

    nodes: tuple[NodeView, ...]

    def statuses(self) -> list[NodeStatus]:
        return [view.answer.status for view in self.nodes if view.answer is not None]

    def newest(self) -> NodeStatus:
        """The answer of the node that knows most of the members.  Somebody must have answered."""
        return max(self.statuses(), key=_knowledge)

    def group_ids(self) -> list[int]:
        """Of every group that some node has, the cluster's own last."""
        found = {group.group for status in self.statuses() for group in status.groups}
        return sorted(found, key=lambda group: (group == CLUSTER_GROUP, group))

    def services(self) -> dict[int, str]:
        """Group -> service, of every group that some node has, the cluster's own last."""
        names = {group.group: group.service for status in self.statuses() for group in status.groups}
        return {group: names[group] for group in self.group_ids()}

    def leaders(self) -> dict[str, Agreement | None]:
        """Service -> who leads it, of those that have clients; none while the cluster forms."""
        return {service: self.agreement(group) for group, service in self.services().items() if group != CLUSTER_GROUP}

    def is_led(self) -> bool:
        """Clients of every service find a leader, as far as it takes no more than a quorum."""
        leaders = self.leaders()
        return bool(leaders) and None not in leaders.values()

    def refusals(self) -> list[str]:
        """Why clients that find their leader are refused, for people: a sentence each."""
        full = [
            f"node {status.node} refuses writes: its disk is full" for status in self.statuses() if status.disk_full
        ]
        waiting = [
            f"node {led.leader} leads {service} and is not ready for requests yet"
            for service, led in self.leaders().items()
            if led is not None and not led.ready
        ]
        alarms = {
            _explain_alarm(group.service, by_client=bool(group.frontend.get("raised_alarms")))
            for status in self.statuses()
            for group in status.groups
            if group.frontend.get("alarm")
        }
        return full + waiting + sorted(alarms)

    def partitions(self) -> list[str]:
        """Return one message for each member that is cut off from a leader which the quorum follows."""
        statuses = {status.node: status for status in self.statuses()}
        messages: dict[int, str] = {}
        for group_id, service in self.services().items():
            agreement = self.agreement(group_id)
            if agreement is None or group_id == CLUSTER_GROUP:
                continue
            leader = statuses[agreement.leader]
            members = {member.node for member in leader.members if not member.leaving} - {leader.node}
            for view in self.nodes:
                if view.node in members and (symptom := _partition_symptom(view, leader, group_id)):
                    messages.setdefault(
                        view.node,
                        f"node {view.node} {symptom} node {leader.node}, the leader of {service}. "
                        "Check the node and the network between the peer ports",
                    )
        return [messages[node] for node in sorted(messages)]

    def differences(self) -> list[str]:
        """Between what nodes hold, for people: a sentence for each service."""
        in_doubt: dict[str, set[int]] = {}
        for status in self.statuses():
            for group in status.groups:
                if group.divergent_voters:
                    in_doubt.setdefault(group.service, set()).update(group.divergent_voters)
        return [
            f"{service}: nodes hold different data; in doubt is that of node {' and '.join(map(str, sorted(nodes)))}"
            for service, nodes in in_doubt.items()
        ]

    def paused_outbound_requests(self) -> int | None:
        """Return the number of pending outbound requests if a restore has paused them, otherwise None."""
        groups = [group for status in self.statuses() for group in status.groups if "outbound_paused" in group.store]
        newest = max(groups, key=lambda group: group.applied_index, default=None)
        return int(newest.store["outbound_requests"]) if newest and newest.store["outbound_paused"] else None

    def other_code(self) -> list[str]:
        """Nodes that serve objects with other classes than the leader does, for people: a sentence each."""
        groups = {
            status.node: group for status in self.statuses() for group in status.groups if "code_hash" in group.frontend
        }
        leader = next((node for node, group in groups.items() if group.leader == node), None)
        if leader is None:
            return []
        code = groups[leader].frontend["code_hash"]
        return [
            f"node {node} serves other code than node {leader}, which leads: start it again with the same file"
            if group.frontend["code_hash"]
            else f"node {node} has not loaded the code of its objects. If that lasts, its log says why"
            for node, group in groups.items()
            if group.frontend["code_hash"] != code
        ]

    def agreement(self, group_id: int) -> Agreement | None:
        """Of one group.  None where no leader is followed by a quorum.

        A node's word that it leads is not enough: one that was cut off from the others
        may believe so for a moment.  Nor are nodes that do not vote.
        """
        groups = [(s.node, group) for s in self.statuses() for group in s.groups if group.group == group_id]
        for leader, led in groups:
            if led.role != "leader" or not led.voters:
                continue
            followers = [node for node, g in groups if g.leader == leader and g.term == led.term]
            if quorum(led).is_quorum(followers):
                return Agreement(leader, led.term, led.ready, led.in_own_words())
        return None

    def voters(self) -> tuple[int, ...]:
        """Who votes, as the node that is furthest in the first service's group says; none while forming."""
        groups = [status.groups[0] for status in self.statuses() if status.groups]
        return max(groups, key=lambda group: (group.term, group.commit_index)).voters if groups else ()

    def highest_commits(self) -> dict[int, int]:
        """Each group's highest commit position that any node knows."""
        highest: dict[int, int] = {}
        for status in self.statuses():
            for group in status.groups:
                highest[group.group] = max(highest.get(group.group, 0), group.commit_index)
        return highest


def _partition_symptom(view: NodeView, leader: NodeStatus, group_id: int) -> str | None:
    """Return how a member is cut off from a group's leader, as the middle of a sentence, or None if it is not."""
    if view.answer is None:
        is_lost = view.is_unreachable and not _is_connected(leader, view.node)
        return "is down or partitioned: it responds neither to this command nor to" if is_lost else None
    status = view.answer.status
    if status.state != "member":
        return None
    if not (_is_connected(leader, status.node) and _is_connected(status, leader.node)):
        return "is partitioned: it has no connection to"
    # A connection through a network that silently drops packets stays open for a while.
    if any(group.group == group_id and group.leader != leader.node for group in status.groups):
        return "is partitioned: it does not follow"
    return None


def _is_connected(status: NodeStatus, peer: int) -> bool:
    """Return False if the node reports that its connection to a peer is down."""
    return all(member.connected for member in status.members if member.node == peer)


def heading_of(words: Iterable[str]) -> str:
    """Of a column with generations: each protocol's own word."""
    return "/".join(dict.fromkeys(words)) or "term"


def quorum(group: GroupStatus) -> Quorum | AtLeast:
    """Who decides in the group, as one of its nodes says; it must know voters."""
    voters = tuple(sorted(set(group.voters)))
    if (sizes := quorum_sizes(group.protocol)) is not None:
        return Flexible(voters, *sizes).phase_2
    majority = Majority(voters)
    return Joint(Majority(tuple(sorted(set(group.old_voters)))), majority) if group.old_voters else majority


async def view_members(
    admins: Mapping[int, Address | None], access: Access, cluster: str, cluster_id: str | None = None
) -> ClusterView:
    """Ask all members at once; the slowest takes ANSWER_TIMEOUT_S at most."""

    async def ask(node: int, admin: Address | None) -> NodeView:
        if admin is None:
            return NodeView(node, None, None, "its admin address is not known yet")
        try:
            answer = await fetch_status(admin, access, ANSWER_TIMEOUT_S)
            admins_of(answer.status)
        except NoAnswer as error:
            return NodeView(node, admin, None, str(error), isinstance(error, Unreachable), isinstance(error, NoTls))
        status = answer.status
        if (status.cluster, status.node) != (cluster, node):
            return NodeView(node, admin, None, f"node {status.node} of cluster {status.cluster} answers there")
        if not _same_cluster(status, cluster, cluster_id):
            assert status.cluster_id is not None
            other = f"another cluster by the name of {cluster} (id {status.cluster_id[:8]})"
            return NodeView(node, admin, None, f"node {node} of {other} answers there")
        return NodeView(node, admin, answer)

    return ClusterView(tuple(await asyncio.gather(*(ask(*member) for member in sorted(admins.items())))))


async def view_cluster(endpoints: Endpoints) -> ClusterView:
    """The cluster of the first endpoint (an admin port or one for clients) that answers.  Raises NoAnswer.

    Who its members are is the word of the node that knows most (`ClusterView.newest`), of all
    endpoints and of all nodes that the first one names: one that is being refilled knows only
    what its settings say.  Nodes that were given as endpoints are in the picture, members or not.
    """
    admin, first = await first_answer(endpoints)
    cluster_id = first.cluster_id
    access, given_addresses = endpoints.access, endpoints.addresses
    admins = {**admins_of(first), first.node: admin}
    further = Endpoints(tuple(address for address in given_addresses if address not in admins.values()), access)
    view, others = await asyncio.gather(
        view_members(admins, access, first.cluster, cluster_id), _others_among(further, first)
    )
    answered = {node.node: node.admin for node in view.nodes if node.answer and node.admin in given_addresses}
    given = {**others, **answered, first.node: admin}
    for _ in range(MAX_ROUNDS):
        # Nodes given and not yet in the picture have to be asked in any case.
        newest = view.newest() if view.statuses() else first
        kept = {node.node: node.admin for node in view.nodes if node.node == newest.node}
        named = {node: address or admins.get(node) for node, address in admins_of(newest).items()}
        wanted = {**named, **kept, **given}
        newest_id = newest.cluster_id or cluster_id
        if (wanted, newest_id) == (admins, cluster_id):
            break
        admins, cluster_id = wanted, newest_id
        view = await view_members(admins, access, first.cluster, cluster_id)
    return view


async def _others_among(endpoints: Endpoints, first: NodeStatus) -> dict[int, Address | None]:
    """Node -> admin listener of those that answer in time; of two that claim one id, of that which knows more."""

    async def ask(endpoint: Address) -> tuple[Address, NodeStatus] | None:
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await _answer_of(endpoint, endpoints.access)
        except (NoAnswer, TimeoutError):
            return None

    answers = [answer for answer in await asyncio.gather(*map(ask, endpoints.addresses)) if answer is not None]
    answers = [(admin, status) for admin, status in answers if _same_cluster(status, first.cluster, first.cluster_id)]
    return {status.node: admin for admin, status in sorted(answers, key=lambda answer: _knowledge(answer[1]))}


def _same_cluster(status: NodeStatus, cluster: str, cluster_id: str | None) -> bool:
    """As far as both know: who is forming or joining has no id."""
    return status.cluster == cluster and not (cluster_id and status.cluster_id and status.cluster_id != cluster_id)


def _knowledge(status: NodeStatus) -> tuple[bool, int]:
    """To compare what nodes know of the members; one that knows only its settings knows least."""
    version = status.membership.version
    return status.state == "member" and version > 0, version


async def first_answer(endpoints: Endpoints) -> tuple[Address, NodeStatus]:
    """The admin listener and status of the first endpoint that answers, however it was named.  Raises NoAnswer."""
    problems: list[str] = []
    for endpoint in endpoints.addresses:
        try:
            admin, status = await _answer_of(endpoint, endpoints.access)
            admins_of(status)
        except NotAllowed as error:
            raise NotAllowed(f"{endpoint}: {error}") from error
        except NoAnswer as error:
            problems.append(f"{endpoint}: {error}")
            continue
        return admin, status
    raise NoAnswer("; ".join(problems))


def admins_of(status: NodeStatus) -> dict[int, Address | None]:
    """Where the members' admin listeners are reached, as far as the node knows.  Raises NoAnswer for nonsense."""
    try:
        return {member.node: admin_of(member) for member in status.members}
    except ValueError as error:
        raise NoAnswer(f"it names a member's address that is none: {error}") from error


def admin_of(member: MemberStatus) -> Address | None:
    """Raises ValueError where one of its addresses is none."""
    return reachable(parse_address(member.admin), parse_address(member.peer)) if member.admin else None


async def _answer_of(endpoint: Address, access: Access) -> tuple[Address, NodeStatus]:
    try:
        return endpoint, (await fetch_status(endpoint, access, ANSWER_TIMEOUT_S)).status
    except NoAnswer as error:
        if str(error) == "connection refused" or isinstance(error, NotAllowed):
            raise
        try:
            admin = await find_admin(endpoint, access, ANSWER_TIMEOUT_S)
        except NoAnswer as no_client_port:
            raise NoAnswer(str(error)) from no_client_port
        return admin, (await fetch_status(admin, access, ANSWER_TIMEOUT_S)).status


def _explain_alarm(service: str, *, by_client: bool) -> str:
    if by_client:
        return f"{service} refuses requests: a client raised an alarm (etcdctl alarm list, etcdctl alarm disarm)"
    return f"{service} refuses writes that need room: it is at or near its quota"

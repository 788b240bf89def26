"""Computes the exact probability that a coordinator can reach a quorum when nodes and links fail.

**Model.** The system is a graph of nodes and undirected links. Each node and each link fails independently with its own
probability, and keeps its state for the duration of a decision. A *coordinator* (a leader, a proposer or a two-phase
commit coordinator) can decide if it is up and reaches a quorum, counting itself. The quorum is one of:

- a majority of the n nodes, n // 2 + 1;
- all nodes, as in two-phase commit (Gray, "Notes on Data Base Operating Systems", 1978);
- flexible quorums (Howard, Malkhi, Spiegelman, "Flexible Paxos", OPODIS 2016): Q1 nodes for an election and Q2 nodes
  for a decision. This is safe if Q1 + Q2 > n, because every election quorum then intersects every decision quorum.

There are two definitions of reachability. In `DirectLinkModel`, the direct link to a node must be up, which matches how
consensus protocols communicate. In `RelayModel`, routers or an overlay forward messages, so any path of working links
and nodes is enough.

**Textbooks** usually give the probability that enough nodes are up: the binomial sum for majorities, and `p ** n` for
all nodes. That is the special case of a complete graph with perfect links, in which any working node may coordinate.

**Method.** The links of a complete graph of twelve nodes have `2 ** 66` states, which is too many to enumerate. This
module enumerates only the `2 ** n` sets of working nodes. For each set, the model computes the probability that no node
reaches a quorum as a sum over far fewer cases. All terms of these sums are positive, so small failure probabilities
keep their significant digits.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeAlias

MAX_NODES = 12

Link: TypeAlias = tuple[int, int]
"""An undirected link, given as two nodes in ascending order."""

QuorumSizes: TypeAlias = tuple[int | None, ...]
"""For each node, the quorum size that it needs to decide (counting itself), or None if it is not a coordinator."""


class AvailabilityError(ValueError):
    """The graph, a failure probability or a quorum size given to the quorum availability calculator is invalid."""


@dataclass(frozen=True, slots=True)
class Graph:
    """A network of nodes 0 to n - 1 and links with failure probabilities, for computing quorum availability.

    Raises:
        AvailabilityError: The number of nodes, a link or a probability is invalid.
    """

    node_failure: tuple[float, ...]
    link_failure: Mapping[Link, float]
    """Failure probability of each existing link. A missing link is equivalent to one that always fails."""

    def __post_init__(self) -> None:
        check_size(self.size)
        for node, failure in enumerate(self.node_failure):
            check_probability(failure, f"node {node}")
        for (first, second), failure in self.link_failure.items():
            for node in (first, second):
                if not 0 <= node < self.size:
                    raise AvailabilityError(
                        f"link {first}-{second} names node {node}, but the nodes are 0 to {self.size - 1}"
                    )
            if first >= second:
                raise AvailabilityError(f"link {first}-{second} must name the smaller node first")
            check_probability(failure, f"link {first}-{second}")

    @property
    def size(self) -> int:
        return len(self.node_failure)

    def failure_between(self, first: int, second: int) -> float:
        """Return the failure probability of the link between two nodes, or 1 if there is no link."""
        return self.link_failure.get((min(first, second), max(first, second)), 1.0)

    @property
    def has_perfect_links(self) -> bool:
        """Return whether the graph is complete and no link ever fails."""
        return all(failure == 0 for failure in self.link_failure.values()) and (
            len(self.link_failure) == math.comb(self.size, 2)
        )


def check_size(nodes: int) -> None:
    """Raise `AvailabilityError` unless the number of nodes is between 1 and `MAX_NODES`."""
    if nodes < 1:
        raise AvailabilityError("there must be at least one node")
    if nodes > MAX_NODES:
        raise AvailabilityError(
            f"{nodes} nodes are too many: enumerating every set of working nodes is feasible only up to {MAX_NODES}"
        )


def check_probability(value: float, subject: str) -> None:
    """Raise `AvailabilityError` unless `value` is between 0 and 1."""
    if not 0 <= value <= 1:  # Also rejects NaN.
        raise AvailabilityError(f"{subject} fails with probability {value:g}, which is not between 0 and 1")


def complete_links(nodes: int) -> list[Link]:
    """Return the links of the complete graph with this many nodes."""
    return [(first, second) for first in range(nodes) for second in range(first + 1, nodes)]


# --- Quorum sizes ------------------------------------------------------------------------------


def majority(nodes: int) -> int:
    return nodes // 2 + 1


def check_flexible_quorums(nodes: int, phase1_quorum: int, phase2_quorum: int) -> None:
    """Raise `AvailabilityError` unless every phase 1 (election) quorum intersects every phase 2 (decision) quorum."""
    for name, size in (("Q1", phase1_quorum), ("Q2", phase2_quorum)):
        if not 1 <= size <= nodes:
            raise AvailabilityError(
                f"{name} = {size} is impossible: with {nodes} nodes, a quorum size must be between 1 and {nodes}"
            )
    if phase1_quorum + phase2_quorum <= nodes:
        raise AvailabilityError(
            f"Q1 = {phase1_quorum} and Q2 = {phase2_quorum} are not safe with {nodes} nodes: {phase1_quorum} + "
            f"{phase2_quorum} is not more than {nodes}, so the {phase1_quorum} nodes that elect a new leader may "
            f"include none of the {phase2_quorum} that accepted a decision"
        )


def fixed_coordinator_quorums(nodes: int, coordinator: int, quorum: int) -> QuorumSizes:
    """Return the quorum sizes for a system in which only `coordinator` can decide."""
    return tuple(quorum if node == coordinator else None for node in range(nodes))


def any_coordinator_quorums(nodes: int, quorum: int) -> QuorumSizes:
    """Return the quorum sizes for a system in which any node that reaches a quorum can decide."""
    return (quorum,) * nodes


def failover_quorums(nodes: int, leader: int, phase1_quorum: int, phase2_quorum: int) -> QuorumSizes:
    """Return the quorum sizes for a system with an established leader that any node can replace.

    The leader needs only phase 2. Any other node must complete both phases in the same state of nodes and links.
    """
    return tuple(phase2_quorum if node == leader else max(phase1_quorum, phase2_quorum) for node in range(nodes))


# --- Probabilities -----------------------------------------------------------------------------


def textbook_unavailability(node_failure: Sequence[float], quorum: int) -> float:
    """Return the probability that fewer than `quorum` nodes are up, ignoring links and coordinators."""
    distribution = [1.0]
    for failure in node_failure:
        distribution = [
            (distribution[count] * failure if count < len(distribution) else 0.0)
            + (distribution[count - 1] * (1 - failure) if count else 0.0)
            for count in range(len(distribution) + 1)
        ]
    return math.fsum(distribution[:quorum])


def unavailability(node_failure: Sequence[float], conditional_unavailability: Sequence[float]) -> float:
    """Return the overall probability that no node can decide.

    Args:
        node_failure: Failure probability of each node.
        conditional_unavailability: Probability that no node can decide, for each set of working nodes, as computed by
            `DirectLinkModel` or `RelayModel`.
    """
    weights = [1.0]
    for failure in node_failure:
        weights = [weight * failure for weight in weights] + [weight * (1 - failure) for weight in weights]
    return min(1.0, math.fsum(map(operator.mul, weights, conditional_unavailability, strict=True)))


class DirectLinkModel:
    """Computes the probability that no node can reach a quorum when messages travel only over direct links.

    A node's *deficit* is the number of additional nodes that it must reach for a quorum. For a given set of working
    nodes, the algorithm eliminates the nodes one by one. Each link from the eliminated node to a remaining node is
    either up or down, and afterwards only the remaining deficits matter. The sum therefore runs over vectors of
    deficits rather than over link states. Three rules keep the number of vectors small:

    - A node whose deficit would reach zero has a quorum, so that state is dropped from the sum.
    - A node that has too few links left to reach a quorum is marked with 0, whatever its deficit was.
    - Equivalent nodes (`_are_equivalent`) are interchangeable, so their deficits are kept sorted.

    A complete graph of twelve equivalent nodes takes 15,000 steps. If no two nodes are equivalent, it takes 76 million
    steps, which is a minute or two.
    """

    def __init__(self, graph: Graph) -> None:
        self._size = graph.size
        self._failure = [[graph.failure_between(a, b) for b in range(graph.size)] for a in range(graph.size)]
        self._degree = [sum(failure < 1 for failure in row) for row in self._failure]

    def conditional_unavailability(
        self, quorum_sizes: QuorumSizes, on_progress: Callable[[int], None] = lambda done: None
    ) -> list[float]:
        """Return the probability that no node can decide, for each set of working nodes (indexed by bit mask).

        `on_progress` is called with the number of sets completed so far, out of `2 ** n`.
        """
        node_classes = self._equivalence_classes(quorum_sizes)
        cache: dict[tuple[int, ...], float] = {}
        probabilities = []
        for mask in range(1 << self._size):
            # Equivalent nodes are interchangeable, so only the number of working nodes in each class matters.
            counts = tuple(sum(mask >> node & 1 for node in node_class) for node_class in node_classes)
            if counts not in cache:
                cache[counts] = self._no_quorum_probability(
                    [node_class[:n] for node_class, n in zip(node_classes, counts, strict=True)], quorum_sizes
                )
            probabilities.append(cache[counts])
            on_progress(len(probabilities))
        return probabilities

    def _are_equivalent(self, a: int, b: int, quorum_sizes: QuorumSizes) -> bool:
        """Return whether two nodes have the same quorum size and the same links to all other nodes.

        This is an equivalence relation.
        """
        others = (node for node in range(self._size) if node not in (a, b))
        return quorum_sizes[a] == quorum_sizes[b] and all(
            self._failure[a][node] == self._failure[b][node] for node in others
        )

    def _equivalence_classes(self, quorum_sizes: QuorumSizes) -> list[list[int]]:
        """Group equivalent nodes, ordered with non-coordinators first and then by ascending degree."""
        node_classes: list[list[int]] = []
        for node in sorted(range(self._size), key=lambda node: (quorum_sizes[node] is not None, self._degree[node])):
            node_class = next(
                (node_class for node_class in node_classes if self._are_equivalent(node_class[0], node, quorum_sizes)),
                None,
            )
            if node_class is None:
                node_classes.append([node])
            else:
                node_class.append(node)
        return node_classes

    def _no_quorum_probability(self, node_classes: Sequence[Sequence[int]], quorum_sizes: QuorumSizes) -> float:
        """Return the probability that no node reaches a quorum when exactly the nodes in `node_classes` are up."""
        nodes = [node for node_class in node_classes for node in node_class]
        if any(quorum_sizes[node] == 1 for node in nodes):
            return 0.0
        offsets = accumulate((len(node_class) for node_class in node_classes), initial=0)
        class_starts = [start for node_class, start in zip(node_classes, offsets, strict=False) for _ in node_class]
        links_left = [sum(self._failure[a][b] < 1 for b in nodes if a != b) for a in nodes]
        state = 0
        for slot, node in enumerate(nodes):
            deficit = (quorum_sizes[node] or 1) - 1
            state |= (deficit if deficit <= links_left[slot] else 0) << SLOT_BITS * slot
        states = {state: 1.0}
        for slot, node in enumerate(nodes):
            for peer_slot in range(slot + 1, len(nodes)):
                failure = self._failure[node][nodes[peer_slot]]
                if failure == 1:
                    continue
                links_left[slot] -= 1
                links_left[peer_slot] -= 1
                states = _process_link(states, (slot, peer_slot), failure, (links_left[slot], links_left[peer_slot]))
                start = max(class_starts[peer_slot], slot + 1)
                if start < peer_slot:
                    states = _sort_slots(states, start, peer_slot)
        assert states.keys() <= {0}, "every deficit must be cleared once all links are processed"
        return states.get(0, 0.0)


SLOT_BITS = 4
"""The width of a *slot*, which holds one node's deficit (at most 11). `DirectLinkModel` packs all slots of a state into
one integer.
"""
SLOT_MASK = (1 << SLOT_BITS) - 1


def _process_link(
    states: Mapping[int, float], slots: tuple[int, int], failure: float, links_left: tuple[int, int]
) -> dict[int, float]:
    """Return the state distribution after accounting for the link between two slots being up or down."""
    first_shift, second_shift = (SLOT_BITS * slot for slot in slots)
    first_left, second_left = links_left
    next_states: dict[int, float] = {}
    for state, weight in states.items():
        first_deficit, second_deficit = state >> first_shift & SLOT_MASK, state >> second_shift & SLOT_MASK
        if not first_deficit and not second_deficit:
            next_states[state] = next_states.get(state, 0.0) + weight
            continue
        if first_deficit != 1 and second_deficit != 1:  # Otherwise this link completes a quorum.
            link_up_state = state - (bool(first_deficit) << first_shift) - (bool(second_deficit) << second_shift)
            next_states[link_up_state] = next_states.get(link_up_state, 0.0) + weight * (1 - failure)
        if failure:
            if first_deficit > first_left:
                state -= first_deficit << first_shift
            if second_deficit > second_left:
                state -= second_deficit << second_shift
            next_states[state] = next_states.get(state, 0.0) + weight * failure
    return next_states


def _sort_slots(states: Mapping[int, float], start: int, last: int) -> dict[int, float]:
    """Sort the deficits in slots `start` to `last` (inclusive) of each state, and merge states that become equal."""
    slots = range(start, last + 1)
    keep_mask = ~sum(SLOT_MASK << SLOT_BITS * slot for slot in slots)
    next_states: dict[int, float] = {}
    for state, weight in states.items():
        deficits = sorted([state >> SLOT_BITS * slot & SLOT_MASK for slot in slots])
        key = state & keep_mask
        for slot, deficit in zip(slots, deficits, strict=True):
            key |= deficit << SLOT_BITS * slot
        next_states[key] = next_states.get(key, 0.0) + weight
    return next_states


class RelayModel:
    """Computes the probability that no node can reach a quorum when working nodes can relay messages.

    All nodes of a connected component reach the same nodes, so no node can decide if every component is smaller than
    the quorum of each of its members. The probability that a set T is the component of the lowest working node is the
    probability that T is connected and that no link between T and the other working nodes is up. The other nodes form a
    smaller instance of the same problem.

    The recursion for connectedness is from E. N. Gilbert, "Random Graphs" (1959), extended with a separate probability
    for each link. It visits `3 ** n` pairs of a set and a subset, which is half a million for twelve nodes.
    """

    def __init__(self, graph: Graph) -> None:
        self._size = graph.size
        self._components: list[list[tuple[int, float]]] = [[]]
        """For each set of working nodes, the possible components of its lowest node and their probabilities."""
        no_link_probability = [
            _subset_products([graph.failure_between(a, b) for b in range(graph.size)]) for a in range(graph.size)
        ]
        connected = [1.0]
        for mask in range(1, 1 << graph.size):
            components = []
            for subset in _subsets_with_lowest(mask):
                probability = connected[subset]
                for node in _members(subset):
                    probability *= no_link_probability[node][mask ^ subset]
                    if not probability:
                        break
                else:
                    components.append((subset, probability))
            # Rounding errors could make the difference negative.
            connected.append(max(0.0, 1.0 - math.fsum(weight for _, weight in components)))
            self._components.append([*components, (mask, connected[mask])])

    def conditional_unavailability(self, quorum_sizes: QuorumSizes) -> list[float]:
        """Return the probability that no node can decide, for each set of working nodes (indexed by bit mask)."""
        has_quorum = [
            any((quorum := quorum_sizes[node]) and quorum <= subset.bit_count() for node in _members(subset))
            for subset in range(1 << self._size)
        ]
        probabilities = [1.0]
        for mask in range(1, 1 << self._size):
            terms = (
                weight * probabilities[mask ^ subset]
                for subset, weight in self._components[mask]
                if not has_quorum[subset]
            )
            probabilities.append(math.fsum(terms))
        return probabilities


def _subset_products(factors: Sequence[float]) -> list[float]:
    """Return the product of every subset of `factors`, indexed by bit mask."""
    products = [1.0]
    for factor in factors:
        products += [product * factor for product in products]
    return products


def _members(mask: int) -> Iterator[int]:
    while mask:
        lowest = mask & -mask
        yield lowest.bit_length() - 1
        mask ^= lowest


def _subsets_with_lowest(mask: int) -> Iterator[int]:
    """Yield all proper subsets of `mask` that contain its lowest member."""
    lowest = mask & -mask
    rest = mask ^ lowest
    subset = rest
    while subset:
        subset = (subset - 1) & rest
        yield subset | lowest

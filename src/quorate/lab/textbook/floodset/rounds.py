"""Runs processes in synchronous rounds, with scheduled crashes and late messages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Generic, NamedTuple, Protocol, TypeVar

from quorate.consensus.api.replica import NodeId

M = TypeVar("M")


class Process(Protocol[M]):
    """The interface of a process in a textbook algorithm that runs in synchronous rounds, numbered from 1."""

    def send(self, round_: int) -> M:
        """Return the message to broadcast to all other processes in this round."""
        ...

    def receive(self, round_: int, messages: Sequence[M]) -> None:
        """Handle all messages that arrived in this round.

        Late messages come first, and each group is in sender order.
        """
        ...


class Crash(NamedTuple):
    """A crash in a synchronous round: the process's last message goes only to `reached`, and it receives no more."""

    process: NodeId
    round: int
    reached: frozenset[NodeId]


class LateMessage(NamedTuple):
    """A fault in the synchronous round model that delays the message from `sender` to `receiver` by one round."""

    sender: NodeId
    receiver: NodeId
    round: int


class Delivery(NamedTuple, Generic[M]):
    """A message delivered in the synchronous round model, with the rounds in which it was sent and received."""

    sender: NodeId
    receiver: NodeId
    sent_round: int
    received_round: int
    message: M


def run_rounds(
    processes: Mapping[NodeId, Process[M]],
    rounds: int,
    crashes: Collection[Crash] = (),
    late_messages: Collection[LateMessage] = (),
) -> list[Delivery[M]]:
    """Run the processes for `rounds` rounds and return all deliveries in order.

    Each process may crash at most once. Messages still in flight after the last round are delivered in one extra round,
    in which no process sends.
    """
    crash_by_process = {crash.process: crash for crash in crashes}
    assert len(crash_by_process) == len(crashes), "a process can crash only once"
    delivered: list[Delivery[M]] = []
    delayed: list[Delivery[M]] = []
    for round_ in range(1, rounds + 2):
        arriving, delayed = delayed, []
        if round_ <= rounds:
            for delivery in _collect_messages(processes, round_, crash_by_process):
                is_late = LateMessage(delivery.sender, delivery.receiver, round_) in late_messages
                (delayed if is_late else arriving).append(delivery._replace(received_round=round_ + is_late))
        for receiver, process in processes.items():
            if receiver not in crash_by_process or crash_by_process[receiver].round > round_:
                inbox = [delivery for delivery in arriving if delivery.receiver == receiver]
                process.receive(round_, [delivery.message for delivery in inbox])
                delivered += inbox
    return delivered


def _collect_messages(
    processes: Mapping[NodeId, Process[M]], round_: int, crash_by_process: Mapping[NodeId, Crash]
) -> list[Delivery[M]]:
    """Return the messages sent in this round. A process that crashes in it sends only to `Crash.reached`."""
    sent: list[Delivery[M]] = []
    for sender, process in processes.items():
        crash = crash_by_process.get(sender)
        if crash is not None and crash.round < round_:
            continue
        message = process.send(round_)
        sent += [
            Delivery(sender, receiver, round_, round_, message)
            for receiver in processes
            if receiver != sender and (crash is None or crash.round > round_ or receiver in crash.reached)
        ]
    return sent

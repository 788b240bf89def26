"""Tests that the diagrams on the two-phase commit page match real runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from quorate.simulation.tracing.diagram_text import render_text
from quorate.simulation.tracing.trace import Trace
from quorate.textbook.two_phase_commit.effects import Send
from quorate.textbook.two_phase_commit.messages import Address, AnyMessage, Decision, Outcome, Vote
from quorate.textbook.two_phase_commit.records import AnyRecord
from quorate.textbook.two_phase_commit.table import Add, encode_operation
from tests.support.paths import DOCS
from tests.support.two_phase_commit.environment import CLIENT, COORDINATOR, Environment, Host, Instance, Packet

PAGE = DOCS / "protocols" / "two_phase_commit.md"
WIDTH = 108
HOP_MS = 10
STOCK, PAYMENT = "stock", "payment"
ORDER = {STOCK: encode_operation(Add("apples", -2)), PAYMENT: encode_operation(Add("ann", -30), Add("till", 30))}


class TracedWorld(Environment):
    """A test environment that writes its messages, log records and crashes to a trace."""

    def __init__(self) -> None:
        self.trace = Trace()
        self._hop_delay_ms = 0
        self._message_numbers: list[tuple[Packet, int]] = []
        super().__init__({STOCK: {"apples": 10}, PAYMENT: {"ann": 100, "till": 0}})
        self.record_observers.append(self._on_record_written)
        self.settle()
        self.trace = Trace()
        self._hop_delay_ms = 0

    def settle(self, lost_to: Sequence[Address] = (), stuck: Sequence[Address] = ()) -> None:
        """Deliver messages one hop at a time, so that each hop appears later in the diagram than the previous one."""
        while self.packets or self._pending_syncs(stuck):
            for host, life in self._pending_syncs(stuck):
                self.sync(host, life)
            packets, self.packets = self.packets, []
            self._hop_delay_ms += HOP_MS
            for packet in packets:
                self.deliver(packet)

    def _pending_syncs(self, stuck: Sequence[Address]) -> list[tuple[Host, Instance]]:
        running = [(host, life) for host in self.hosts.values() for life in host.instances]
        return [(host, life) for host, life in running if life.unsynced and host.address not in stuck]

    def place_order(self) -> None:
        self.trace.note(CLIENT, self._now_s(), "invoke", "an order")
        self.begin(ORDER)

    def stop(self, name: Address) -> None:
        host = self.hosts[name]
        self.crash(host, host.instances[-1])
        self.trace.note(name, self._now_s(), "crash", "")

    def restart(self, name: Address) -> None:
        self.trace.note(name, self._now_s(), "start", "")
        self.start(self.hosts[name])

    def _now_s(self) -> float:
        return (self.now_ms + self._hop_delay_ms) / 1000

    def _send(self, host: Host, sends: list[Send]) -> None:
        for send in sends:
            super()._send(host, [send])
            assert isinstance(send.message, AnyMessage)
            number = self.trace.send(host.address, self._now_s(), send.to, label(send.message))
            self._message_numbers.append((self.packets[-1], number))

    def deliver(self, packet: Packet, choose: Callable[[list[Instance]], Instance] = lambda lives: lives[-1]) -> None:
        number = next(number for sent, number in self._message_numbers if sent is packet)
        if packet.to == CLIENT or self.hosts[packet.to].instances:
            self.trace.receive(packet.to, self._now_s(), number)
        super().deliver(packet, choose)

    def _on_record_written(self, address: Address, record: AnyRecord) -> None:
        self.trace.note(address, self._now_s(), "sync", type(record).__name__)


def label(message: AnyMessage) -> str:
    if isinstance(message, Vote):
        return f"Vote {'yes' if message.yes else 'no'}"
    if isinstance(message, Decision | Outcome):
        return f"{type(message).__name__} {'commit' if message.committed else 'abort'}"
    return type(message).__name__


def draw_committed_order() -> str:
    world = TracedWorld()
    world.place_order()
    world.settle()
    assert world.outcomes[0].committed
    return render_text(world.trace.events, WIDTH)


def draw_coordinator_crash() -> str:
    """The unreplicated coordinator crashes after it has received both votes but before its decision is durable."""
    world = TracedWorld()
    world.place_order()
    world.settle(stuck=[COORDINATOR])
    world.stop(COORDINATOR)
    world.pass_time(600)
    assert all(world.participant(name).in_doubt for name in (STOCK, PAYMENT))
    world.restart(COORDINATOR)
    world.pass_time(500)
    assert not any(world.participant(name).in_doubt for name in (STOCK, PAYMENT))
    return render_text(world.trace.events, WIDTH)


@pytest.mark.parametrize("draw", [draw_committed_order, draw_coordinator_crash])
def test_documented_diagram_matches_the_run(draw: Callable[[], str]) -> None:
    diagram = draw()
    assert diagram in PAGE.read_text(encoding="utf-8"), f"the page should contain this diagram:\n{diagram}"

"""Two-phase commit keeps an order atomic, but blocks while its coordinator is down.

An order takes an apple from the inventory and charges Ann for it. She cannot afford the first order, so it aborts.
During the second order, the coordinator crashes after logging its decision and before sending it. The broken run has no
prepare phase: each service commits its part of the first order as soon as it arrives.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.demos.api import Outcome
from quorate.lab.simulation.runtime.scheduler import Simulation
from quorate.lab.simulation.tracing.trace import Trace
from quorate.lab.textbook.two_phase_commit import (
    Coordinator,
    CoordinatorConfig,
    CoordinatorState,
    Participant,
    ParticipantConfig,
    ParticipantState,
)
from quorate.lab.textbook.two_phase_commit.effects import Begin, Event, Persisted, Receive, Send, Tick
from quorate.lab.textbook.two_phase_commit.messages import AnyMessage, Decision, Inquiry, Vote
from quorate.lab.textbook.two_phase_commit.records import AnyRecord, Committed, Prepared, Resolved
from quorate.lab.textbook.two_phase_commit.resource import OperationRejectedError
from quorate.lab.textbook.two_phase_commit.table import Add, IntegerTable, encode_operation

COORDINATOR: Final = "coordinator"
APPLES: Final = 10
BALANCE: Final = 20
DELAY_S: Final = 0.01
DOWNTIME_S: Final = 0.6


class Shop:
    """Drives a coordinator and two participants on a simulated network."""

    def __init__(self) -> None:
        self.simulation, self.trace = Simulation(), Trace()
        self.tables = {"inventory": IntegerTable({"apples": APPLES}), "payment": IntegerTable({"ann": BALANCE})}
        self.participants = {
            name: Participant(ParticipantConfig(name), ParticipantState(table), 0)
            for name, table in self.tables.items()
        }
        self.running: dict[str, Coordinator | Participant] = dict(self.participants)
        self.crash_after_commit = False
        self._coordinator_log: list[AnyRecord] = []
        self.start_coordinator()
        for name in list(self.running):
            self._step(name, Tick())

    def note(self, place: str, kind: str, text: str) -> None:
        self.trace.note(place, self.simulation.now_s, kind, text)

    def wait(self, duration_s: float) -> None:
        """Let time pass, with a timer event for every running process every 100 ms."""
        for _ in range(round(duration_s * 10)):
            for name in list(self.running):
                self._step(name, Tick())
            self.simulation.run_until(self.simulation.now_s + 0.1)

    def start_coordinator(self) -> None:
        state = CoordinatorState()
        for record in self._coordinator_log:
            state.apply(record)
        self.running[COORDINATOR] = Coordinator(CoordinatorConfig(COORDINATOR), state, self._now_ms())

    def order(self, price: int) -> None:
        coordinator = self.running[COORDINATOR]
        assert isinstance(coordinator, Coordinator)
        self._step(COORDINATOR, Begin(coordinator.next_number, "client", self._operations(price)))
        self.wait(0.1)

    def order_without_prepare(self, price: int) -> None:
        for name, operation in self._operations(price).items():
            message = self.trace.send(COORDINATOR, self.simulation.now_s, name, "commit now")
            self.simulation.after(DELAY_S, self._commit_immediately, name, operation, message)
        self.wait(0.1)

    def _operations(self, price: int) -> dict[str, bytes]:
        self.note(COORDINATOR, "note", f"order: an apple for ${price}")
        return {"inventory": encode_operation(Add("apples", -1)), "payment": encode_operation(Add("ann", -price))}

    def _commit_immediately(self, name: str, operation: bytes, message: int) -> None:
        self.trace.receive(name, self.simulation.now_s, message)
        table = self.tables[name]
        try:
            table.apply(table.plan(operation).writes)
        except OperationRejectedError:
            self.note(name, "note", f"refuses: Ann has ${table.values['ann']}")
        else:
            self.note(name, "commit", ", ".join(f"{key} = {value}" for key, value in table.values.items()))

    def _step(self, name: str, event: Event) -> None:
        """Deliver an event and execute its effects: send, persist, then send the messages that had to wait."""
        effects = self.running[name].step(event, self._now_ms())
        self._send(name, effects.messages)
        for record in effects.records:
            if name == COORDINATOR:
                self._coordinator_log.append(record)
            if isinstance(record, Committed):
                self.note(name, "note", "logs the decision: commit")
                if self.crash_after_commit:
                    self.note(name, "crash", "")
                    del self.running[name]
                    return
            elif isinstance(record, Prepared):
                self.note(name, "note", "locks, logs its yes vote")
            elif isinstance(record, Resolved):
                self.note(name, "note", f"{'commits' if record.committed else 'aborts'}, unlocks")
        self._send(name, effects.messages_after_persist)
        if effects.ticket:
            self._step(name, Persisted(effects.ticket))

    def _send(self, sender: str, sends: list[Send]) -> None:
        for send in sends:
            if send.to != "client":
                # Inquiries between participants are delivered but not drawn, because both are equally in doubt.
                is_drawn = COORDINATOR in (sender, send.to)
                number = is_drawn and self.trace.send(sender, self.simulation.now_s, send.to, _label(send.message))
                self.simulation.after(DELAY_S, self._deliver, sender, send, number)

    def _deliver(self, sender: str, send: Send, number: int) -> None:
        if send.to in self.running:
            if number:
                self.trace.receive(send.to, self.simulation.now_s, number)
            self._step(send.to, Receive(sender, send.message))

    def _now_ms(self) -> int:
        return round(self.simulation.now_s * 1000)


def _label(message: AnyMessage) -> str:
    match message:
        case Vote():
            return "yes" if message.yes else "no"
        case Decision():
            return "commit" if message.committed else "abort"
        case Inquiry():
            return "what was decided?"
        case _:
            return type(message).__name__.lower()


def run(broken: bool) -> Outcome:
    shop = Shop()
    blocking = ""
    if broken:
        shop.order_without_prepare(price=BALANCE + 10)
    else:
        shop.order(price=BALANCE + 10)
        shop.crash_after_commit = True
        shop.order(price=BALANCE - 10)
        shop.wait(DOWNTIME_S)
        blocked = [name for name, participant in shop.participants.items() if participant.in_doubt]
        blocking = f" While the coordinator was down, {' and '.join(blocked)} were blocked and kept their locks."
        shop.note(COORDINATOR, "start", "reads its log")
        shop.start_coordinator()
        shop.wait(0.5)

    sold, paid = APPLES - shop.tables["inventory"].values["apples"], BALANCE - shop.tables["payment"].values["ann"]
    anomaly = (sold > 0) != (paid > 0)
    if anomaly:
        shop.note("inventory", "violation", "half an order was committed")
    atomicity = "The order was not atomic." if anomaly else "Each order was atomic."
    return Outcome(shop.trace.events, f"Apples taken: {sold}. Ann paid: ${paid}. {atomicity}{blocking}", anomaly)

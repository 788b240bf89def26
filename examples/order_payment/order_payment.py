"""Example: two-phase commit across order, stock and payment services, with coordinator crashes.

    python examples/order_payment/order_payment.py

The coordinator and participants come from `quorate.lab.textbook.two_phase_commit`. This file adds the two things needed
to run them: a synced log and message delivery. Each host has its own log file. Messages stay inside this process, so
that crashes can be injected at the critical moments.
"""

from __future__ import annotations

import os
import tempfile
from collections import deque
from pathlib import Path

from quorate.lab.textbook.two_phase_commit import (
    Coordinator,
    CoordinatorConfig,
    CoordinatorState,
    Participant,
    ParticipantConfig,
    ParticipantState,
)
from quorate.lab.textbook.two_phase_commit.effects import Begin, Effects, Event, Persisted, Receive, Send, Tick
from quorate.lab.textbook.two_phase_commit.messages import Outcome
from quorate.lab.textbook.two_phase_commit.records import AnyRecord, Committed, decode_record, encode_record
from quorate.lab.textbook.two_phase_commit.table import Add, Create, IntegerTable, encode_operation

TABLES = {"orders": {}, "stock": {"apples": 10}, "payment": {"ann": 100, "till": 0}}
INQUIRY_INTERVAL_MS = 500


class RecordLog:
    """A file of length-prefixed records. A production log would also use checksums and truncate a torn tail."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def append(self, records: list[AnyRecord]) -> None:
        with self._path.open("ab") as file:
            for record in records:
                data = encode_record(record)
                file.write(len(data).to_bytes(4, "big") + data)
            file.flush()
            os.fsync(file.fileno())

    def read(self) -> list[AnyRecord]:
        data, records = self._path.read_bytes() if self._path.exists() else b"", []
        while data:
            end = 4 + int.from_bytes(data[:4], "big")
            records.append(decode_record(data[4:end]))
            data = data[end:]
        return records


class Shop:
    """Drives the coordinator and three participants, with an in-memory message queue and a manual clock."""

    def __init__(self, directory: Path) -> None:
        self.logs = {name: RecordLog(directory / name) for name in ("coordinator", *TABLES)}
        self.running: dict[str, Coordinator | Participant] = {}
        self.messages: deque[tuple[str, Send]] = deque()
        self.now_ms = 0
        self.crash_after_commit: bool | None = None
        """Crash the coordinator just after (True) or just before (False) its commit is durable, or never (None)."""
        for name in self.logs:
            self.start(name)

    def start(self, name: str) -> None:
        """Start a host by replaying its log. The first start and crash recovery work the same way."""
        state = CoordinatorState() if name == "coordinator" else ParticipantState(IntegerTable(TABLES[name]))
        for record in self.logs[name].read():
            state.apply(record)
        if isinstance(state, CoordinatorState):
            self.running[name] = Coordinator(CoordinatorConfig(name), state, self.now_ms)
        else:
            self.running[name] = Participant(ParticipantConfig(name, INQUIRY_INTERVAL_MS), state, self.now_ms)
        self.step(name, Tick())

    def step(self, name: str, event: Event) -> None:
        """Deliver one event to a host and execute its effects. The order of these steps is the driver's contract."""
        effects: Effects = self.running[name].step(event, self.now_ms)
        self.messages.extend((name, send) for send in effects.messages)
        if not effects.ticket:
            return
        has_commit_record = any(isinstance(record, Committed) for record in effects.records)
        if has_commit_record and self.crash_after_commit is False:
            del self.running[name]
            return
        self.logs[name].append(effects.records)
        if has_commit_record and self.crash_after_commit is True:
            del self.running[name]
            return
        self.messages.extend((name, send) for send in effects.messages_after_persist)
        self.step(name, Persisted(effects.ticket))

    def place_order(self, number: int, apples: int, price: int) -> None:
        coordinator = self.running["coordinator"]
        assert isinstance(coordinator, Coordinator)
        print(f"order {number}: {apples} apples for {price}")
        operations = {
            "orders": encode_operation(Create(f"order-{number}", apples)),
            "stock": encode_operation(Add("apples", -apples)),
            "payment": encode_operation(Add("ann", -price), Add("till", price)),
        }
        self.step("coordinator", Begin(coordinator.next_number, "client", operations))
        self.deliver_messages()

    def deliver_messages(self) -> None:
        """Deliver messages until none are left in flight."""
        while self.messages:
            sender, send = self.messages.popleft()
            if isinstance(send.message, Outcome):
                print(
                    "  the client receives:",
                    "committed" if send.message.committed else f"aborted, {send.message.reason}",
                )
            elif send.to in self.running:
                self.step(send.to, Receive(sender, send.message))

    def advance_clock(self) -> None:
        """Advance the clock far enough for every in-doubt participant to send an inquiry."""
        self.now_ms += INQUIRY_INTERVAL_MS
        for name in list(self.running):
            self.step(name, Tick())
        self.deliver_messages()

    def print_state(self) -> None:
        for name in TABLES:
            participant = self.running[name]
            state = ParticipantState(IntegerTable(TABLES[name]))
            for record in self.logs[name].read():
                state.apply(record)
            assert isinstance(participant, Participant) and isinstance(state.resource, IntegerTable)
            suffix = "  in doubt, holding its locks" if participant.in_doubt else ""
            print(f"  {name:8} {state.resource.values}{suffix}")


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        shop = Shop(Path(directory))
        shop.place_order(1, apples=2, price=30)
        shop.print_state()
        shop.place_order(2, apples=9, price=10)
        shop.print_state()
        for is_durable, when in (
            (False, "before its decision is durable"),
            (True, "after its decision is durable, before sending it"),
        ):
            shop.crash_after_commit = is_durable
            shop.place_order(3 + is_durable, apples=1, price=15)
            print(f"  the coordinator crashes {when}")
            shop.advance_clock()
            shop.print_state()
            print(
                "  a new coordinator recovers from the same log: after a restart, or immediately in a replicated group"
            )
            shop.crash_after_commit = None
            shop.start("coordinator")
            shop.advance_clock()
            shop.print_state()


if __name__ == "__main__":
    main()

"""The object code of the frozen clusters. Its schema is stored in them, so make only compatible changes."""

from __future__ import annotations

import quorate
from quorate import crdt

WEBHOOK_DELAY_S = 90 * 365 * 86_400


@quorate.activity
def charge(cents: int) -> str:
    return f"charged {cents}"


class Order(quorate.Object, indexes=["batch", "cents"]):
    batch: str = ""
    cents: int = 0

    def add(self, batch: str, cents: int) -> None:
        self.batch = batch
        self.cents += cents


class Workflow(quorate.Object):
    """Schedules a task of every kind, and records the ones that have run."""

    events: tuple[str, ...] = ()

    def start(self, delay_s: float) -> None:
        self.later(delay_s, name="timer").call(Workflow.record, self.key, "timer")
        self.later(delay_s, name="cron", cron="* * * * * *").call(Workflow._tick, self.key)
        self.later(delay_s).run(finish, self.key)
        self.later(delay_s).run(charge, 7).then(Workflow.record)
        self.later(delay_s).call(Workflow._reject, self.key).then(on_error=Workflow._record_failure)
        self.later(name="dead-letter").call(Workflow._reject, self.key)
        self.later(WEBHOOK_DELAY_S, name="webhook").post("https://hooks.invalid/", {"key": self.key})

    def record(self, event: str) -> None:
        self.events += (event,)

    def _tick(self) -> None:
        self.record("cron")
        self.later(name="cron").cancel()

    def _reject(self) -> None:
        raise quorate.ObjectError("rejected")

    def _record_failure(self, failure: quorate.TaskFailure) -> None:
        self.record(failure.error)


class Cart(quorate.EventualObject):
    items: crdt.Set[str]
    counts: crdt.Map[str, crdt.Counter]
    latest: crdt.Register[str]
    candidates: crdt.MultiValue[str]

    def add(self, item: str) -> None:
        self.items.add(item)
        self.counts[item].increment()
        self.latest.set(item)
        self.candidates.set(item)

    def remove(self, item: str) -> None:
        self.items.discard(item)


@quorate.transaction
async def add_fee(t: quorate.Transaction, keys: list[str], cents: int) -> None:
    for key in keys:
        (await t.get(Order, key)).cents += cents


@quorate.transaction
async def finish(t: quorate.Transaction, key: str) -> None:
    (await t.get(Workflow, key)).record("transaction")

"""After a timeout, a saga must void a charge before it compensates, because the request may still arrive.

A shop reserves an apple and charges Ann's card, but the request is delayed. The shop voids the charge's key, and then
releases the apple. In the broken run, it only looks the charge up. The order is a real object without a server: the
demo carries out the tasks that it schedules, and makes one attempt at each.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.narration import MessageText, NarratedTrace
from quorate.objects.model.object import Object
from quorate.player.frames import StateView
from quorate.player.text import Text
from quorate.simulation.runtime.scheduler import Simulation
from quorate.testing.local_objects import ScheduledTask, scheduled_tasks

PROVIDER_URL: Final = "https://pay.example/"
ORDER_KEY: Final = "1001"
DELAY_S: Final = 0.01
TIMEOUT_S: Final = 1.0
CHARGE_DELAY_S: Final = 2.0


class Order(Object):
    """The saga. Each method is a local transaction, which also schedules the next step."""

    status: str = ""
    reserved: int = 0
    after_timeout: str = "void"

    def place(self) -> None:
        self.status, self.reserved = "paying", 1
        self.later().post(PROVIDER_URL + "charge", self.key).then(Order._finish, on_error=Order._resolve)

    def _resolve(self) -> None:
        self.later().post(PROVIDER_URL + self.after_timeout, self.key).then(Order._finish, on_error=Order._resolve)

    def _finish(self, is_charged: bool) -> None:
        if is_charged:
            self.status = "paid"
        else:
            self.status, self.reserved = "declined", 0  # the compensation


class PaymentProvider:
    """Another company's server, which decides once for each idempotency key."""

    def __init__(self) -> None:
        self.is_charged: dict[str, bool] = {}
        """A voided key has the value False."""

    def handle(self, operation: str, key: str) -> Text:
        if key in self.is_charged:
            return Text("It has already decided this key, so the request has no effect.")
        if operation == "look-up":
            return Text("It finds no charge, and promises nothing about the future.")
        self.is_charged[key] = operation == "charge"
        if self.is_charged[key]:
            return Text("The key is new, so it charges Ann's card.")
        return Text("It finds no charge, and voids the key so that there never will be one.")


class Shop:
    """Sends an order's requests to the provider, and calls the order back with a result or after a timeout."""

    def __init__(self, order: Order) -> None:
        self.order, self.provider, self.simulation = order, PaymentProvider(), Simulation()
        self.trace = NarratedTrace(lambda: self.simulation.now_s, self._observe)
        self._pending: ScheduledTask | None = None

    def run_next_task(self) -> None:
        task = self._pending = scheduled_tasks(self.order)[-1]
        operation, key = task.url.removeprefix(PROVIDER_URL), task.body
        texts = {
            "charge": MessageText(Text("charge, key {key}", key=key), sent=Text("The network delays this request.")),
            "void": MessageText(Text("void key {key}", key=key)),
            "look-up": MessageText(Text("look up key {key}", key=key)),
        }
        request = self.trace.post("order", "provider", texts[operation])
        self.simulation.after(CHARGE_DELAY_S if operation == "charge" else DELAY_S, self._on_request, task, request)
        self.simulation.after(TIMEOUT_S, self._on_timeout, task)

    def _on_request(self, task: ScheduledTask, request: int) -> None:
        self.trace.deliver(request, self.provider.handle(task.url.removeprefix(PROVIDER_URL), task.body))
        response = self.trace.post("provider", "order", MessageText(self.payment(), "response"))
        if task is self._pending:  # After a timeout, the connection is closed.
            self.simulation.after(DELAY_S, self._on_response, task, response, self.is_charged())

    def _on_response(self, task: ScheduledTask, response: int, is_charged: bool) -> None:
        assert task.on_result is not None
        self._pending = None
        self.trace.deliver(response)
        task.on_result(self.order, is_charged)
        if not self.order.reserved:
            explanation = Text("The saga compensates: it releases the apple and declines the order.")
            self.trace.explain("order", "commit", Text("declined, apple released"), explanation)

    def _on_timeout(self, task: ScheduledTask) -> None:
        if task is self._pending and task.on_error is not None:
            explanation = Text("The request times out. The shop cannot know whether Ann has paid.")
            self.trace.explain("order", "note", Text("timeout, outcome unknown"), explanation)
            task.on_error(self.order)
            self.run_next_task()

    def is_charged(self) -> bool:
        return self.provider.is_charged.get(ORDER_KEY, False)

    def payment(self) -> Text:
        return Text("charged") if self.is_charged() else Text("not charged")

    def status(self) -> Text:
        return {"paying": Text("paying"), "paid": Text("paid"), "declined": Text("declined")}[self.order.status]

    def _observe(self) -> dict[str, StateView]:
        apple = Text("apple reserved") if self.order.reserved else Text("apple released")
        key = Text("key voided") if self.provider.is_charged.get(ORDER_KEY) is False else ""
        return {"order": StateView(self.status(), detail=apple), "provider": StateView(self.payment(), detail=key)}


def run(broken: bool) -> Outcome:
    order = Order(key=ORDER_KEY, after_timeout="look-up" if broken else "void")
    shop = Shop(order)
    trace = shop.trace
    trace.caption = Text("Ann orders an apple. She must either get it or keep her money.")
    order.place()
    explanation = Text("One commit reserves the apple and schedules the charge.")
    trace.explain("order", "commit", Text("paying, apple reserved"), explanation)
    shop.run_next_task()
    shop.simulation.run_until(CHARGE_DELAY_S + DELAY_S)

    if shop.is_charged() != (order.status == "paid"):
        explanation = Text("Ann has paid for a declined order, because the lookup did not stop the delayed charge.")
        trace.explain("provider", "violation", Text("Ann paid for a declined order"), explanation)
    return trace.outcome(
        Text(
            "The charge arrived after its timeout. The order is {status}, and Ann's card was {payment}.",
            status=shop.status(),
            payment=shop.payment(),
        )
    )

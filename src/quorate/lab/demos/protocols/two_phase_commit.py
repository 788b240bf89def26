"""Two-phase commit makes an order take effect in both services or in neither.

An order takes an apple from the inventory (node 2), and charges Ann's account (node 3). She cannot afford the first
order, so it aborts. The second one commits. In the broken run, each service commits its part as soon as it arrives.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.systems.two_phase_commit import ACCOUNT, AWAIT_DECISION, BALANCE, TwoPhaseCommit
from quorate.lab.textbook.two_phase_commit.table import IntegerTable
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("two-phase-commit", 3, [AWAIT_DECISION.name] if broken else [])
    shop = script.run.system
    assert isinstance(shop, TwoPhaseCommit)

    script.begin(Text("Node 2 holds the apples, and node 3 holds Ann's $20. She orders an apple for $30."))
    script.do("write:1:apple=30,step:3,deliver:4")  # A yes vote that arrived last would get a second abort.
    script.settle()
    script.caption = Text("Ann orders an apple for $10, which she can afford.")
    script.do("write:1:apple=10")
    script.settle()

    inventory, payment = shop.recover(2).resource, shop.recover(3).resource
    assert isinstance(inventory, IntegerTable) and isinstance(payment, IntegerTable)
    conclusion = Text(
        "Apples taken: {count}. Ann paid: ${paid}. {result}",
        count=len(inventory.values),
        paid=BALANCE - payment.values[ACCOUNT],
        result=Text("The order was not atomic.") if script.run.violation else Text("Each order was atomic."),
    )
    in_flight = script.run.in_flight
    return script.outcome(conclusion, lambda envelope: envelope.id not in in_flight)

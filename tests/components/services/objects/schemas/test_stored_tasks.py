"""Tests that dead letters keep their meaning when the code of their method or transaction changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import quorate
from tests.support.e2e.cluster import eventually
from tests.support.objects.releases import load_source

FIRST = """
@dataclass
class Refund:
    amount: int = 0

class Order(quorate.Object, allow_delete=True):
    refunded: int = 0

    def cancel(self) -> None:
        self.later().call(Order._refund, self.key, Refund(30))
        self.later().run(_refund_later, self.key, Refund(500))

    def _refund(self, refund: Refund, fee: int = 1) -> None:
        if IS_CLOSED:
            raise quorate.ObjectError("closed")
        self.refunded += refund.amount - fee

@quorate.transaction
async def _refund_later(t: quorate.Transaction, key: str, refund: Refund, fee: int = 100) -> None:
    (await t.get(Order, key))._refund(refund, fee)

IS_CLOSED = True
"""


@contextmanager
def serve(data: Path, source: str) -> Iterator[tuple[quorate.Objects, Any]]:
    code = load_source(source)
    order = code.object_types["order"].cls
    objects = [order, *(function.run for function in code.transactions.values())]
    with quorate.Server(data, objects=objects) as server, quorate.Objects(server.objects) as shop:
        yield shop, order


@pytest.mark.integration
def test_dead_letters_refuse_a_renamed_field_and_keep_their_defaults(tmp_path: Path) -> None:
    with serve(tmp_path, FIRST) as (shop, order):
        shop.call(order.cancel, "a")
        eventually(lambda: len([*shop.tasks(state="failed")]) == 2, "both tasks have failed")

    with pytest.raises(quorate.CannotStart) as refused, serve(tmp_path, FIRST.replace("amount", "cents")):
        pass
    assert "dead letters call Order._refund," in str(refused.value)
    assert "dead letters call _refund_later," in str(refused.value)

    compatible = FIRST.replace("Refund", "OldRefund").replace("fee: int = 1", "fee: int = 2")
    compatible = compatible.replace("IS_CLOSED = True", "IS_CLOSED = False")
    with serve(tmp_path, compatible) as (shop, order):
        for task in [*shop.tasks()]:
            shop.retry_task(task.id)
        eventually(lambda: not [*shop.tasks()], "both tasks have run")
        assert shop.get(order, "a").refunded == 29 + 400

    with serve(tmp_path, FIRST.replace("amount", "cents")):
        pass

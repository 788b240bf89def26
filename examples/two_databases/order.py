"""Sells one apple, and kills itself between the commits of the two databases. `demo.py` runs it."""

from __future__ import annotations

import signal
import sys

from sqlalchemy import Engine, create_engine, event, text

import quorate
from quorate.twophase import TransactionManager

TAKE_APPLE = text("UPDATE ledger SET dollars = dollars - 10")
RECEIVE_PAYMENT = text("UPDATE ledger SET dollars = dollars + 10")


def order_without_quorate(stock_engine: Engine, payments_engine: Engine) -> None:
    with stock_engine.connect() as stock, payments_engine.connect() as payments:
        stock.execute(TAKE_APPLE)
        payments.execute(RECEIVE_PAYMENT)
        stock.commit()
        payments.commit()


def order_with_quorate(manager: TransactionManager) -> None:
    with manager.begin() as tx:
        tx["stock"].execute(TAKE_APPLE)
        tx["payments"].execute(RECEIVE_PAYMENT)


def main(stock_url: str, payments_url: str, quorate_address: str | None = None) -> None:
    stock, payments = create_engine(stock_url), create_engine(payments_url)
    for name in ("commit", "commit_twophase"):  # SQLAlchemy emits these events just before it commits.
        event.listen(payments, name, lambda *_: signal.raise_signal(signal.SIGKILL))
    if quorate_address is None:
        order_without_quorate(stock, payments)
    else:
        with (
            quorate.Client(quorate_address) as client,
            TransactionManager(client, "shop", stock=stock, payments=payments) as manager,
        ):
            order_with_quorate(manager)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Builds the code of each release of the shop. Its functions return the release that has run them.

A release is the list of changes that led to it, each of which is a kind and a serial number.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final, TypeAlias

import msgspec

from quorate.objects.model.loader import UserCode

Release: TypeAlias = tuple[str, ...]

MODEL_FIELD: Final = "model_field"
"""Adds a field with a default to the pydantic model `Payment`."""
CLOSED: Final = "closed"
"""Forbids clients to read and delete accounts. Only such code writes secrets."""
OPENED: Final = "opened"
RESULT_TYPE: Final = "result_type"
"""Changes the return type of `charge`, whose tasks finish soon, and adds a callback for it."""
STRANDED_CALLBACK: Final = "stranded_callback"
"""Does the same to `refund`, which always has a pending task. This release must be refused."""
FRAUD_CHECK: Final = "fraud_check"
"""Adds a method that `Order.review` schedules. Without such tasks, the previous release can read all data."""
REMOVED_METHOD: Final = "removed_method"
"""Replaces the method that `Order.remind` schedules with an unused one. The shards then reject tasks for it."""
BODY_FIX: Final = "body_fix"
"""Changes only what the methods return, so the schema stays the same."""
SECRET_PREFIX: Final = "secret-of-"

_SOURCE: Final = """
import dataclasses
import pydantic
import quorate

NEVER_S = 1e9
Payment = pydantic.create_model("Payment", cents=(int, ...), **dict.fromkeys(changes(MODEL_FIELD), (str, "default")))

def result_types(kind):
    return [dataclasses.make_dataclass("Result", [(field, str)]) for field in ["id", *changes(kind)]]

CHARGES, REFUNDS = result_types(RESULT_TYPE), result_types(STRANDED_CALLBACK)

@quorate.activity(attempts=None)
async def charge(id: str) -> CHARGES[-1]:
    return CHARGES[-1](id)

@quorate.activity
async def refund(id: str) -> REFUNDS[-1]:
    return REFUNDS[-1](id)

def callbacks(prefix, types):
    def define(name, result_type):
        def callback(self, result: result_type) -> None:
            self.followed_up.append(Receipt(*dataclasses.astuple(result), RELEASE, {}))
        callback.__name__ = name
        return name, callback
    return [define(f"{prefix}_{number}", each) for number, each in enumerate(types, 1)]

def empty_method(name):
    def method(self) -> None:
        pass
    method.__name__ = name
    return name, method

class Order(quorate.Object):
    receipts: list[Receipt] = []
    followed_up: list[Receipt] = []
    payments: list[Payment] = []
    draft: Payment | None = None

    # A release that changes the access rules gets a method too. An earlier schema would need `confirm-access`.
    vars().update(map(empty_method, changes(FRAUD_CHECK, REMOVED_METHOD, OPENED, CLOSED)))
    vars().update(callbacks("_charged", CHARGES) + callbacks("_refunded", REFUNDS))

    def review(self, id: str) -> Receipt:
        for name in changes(FRAUD_CHECK)[-1:]:
            self.later().call(getattr(Order, name), self.key)
        return self._record(id)

    def _record(self, id: str) -> Receipt:
        self.receipts.append(Receipt(id, RELEASE, {}))
        return self.receipts[-1]

    def pay(self, id: str, payment: Payment, stores: bool) -> Receipt:
        self.receipts.append(receipt_of(id, payment))
        if stores:
            self.payments.append(payment)
            self.later(0.2).call(Order._settle, self.key, id, payment)
        return self.receipts[-1]

    def save_draft(self, payment: Payment) -> None:
        self.draft = payment

    def _settle(self, id: str, payment: Payment) -> None:
        self.followed_up.append(receipt_of(id, payment))

    def place(self, id: str) -> Receipt:
        self.later(0.2).run(charge, id).then(getattr(Order, f"_charged_{len(CHARGES)}"))
        return self._record(id)

    def cancel(self, id: str) -> Receipt:
        self.later(NEVER_S).run(refund, id).then(getattr(Order, f"_refunded_{len(REFUNDS)}"))
        return self._record(id)

    def remind(self, id: str) -> Receipt:
        if not changes(REMOVED_METHOD):
            self.later().call(Order._send_reminder, self.key)
        return self._record(id)

    if not changes(REMOVED_METHOD):
        def _send_reminder(self) -> None:
            pass

def receipt_of(id, payment):
    return Receipt(id, RELEASE, payment.model_dump())

@quorate.transaction
async def checkout(t: quorate.Transaction, key: str, id: str, payment: Payment, stores: bool) -> Receipt:
    (await t.get(Order, f"{key}-audit"))._record(id)
    return (await t.get(Order, key)).pay(id, payment, stores)

CLOSING = closing_change(RELEASE)

class Account(quorate.Object, allow_read=not CLOSING, allow_delete=not CLOSING):
    pins: list[str] = []

    # Half of the closing changes also change a default, so that the first node with them runs all these calls.
    def set_pin(self, id: str, digits: int = 6 if CLOSING.endswith(tuple("13579")) else 4) -> Receipt:
        self.pins.append(SECRET_PREFIX + CLOSING if CLOSING else "public")
        self.later(NEVER_S, name="expiry").call(Account._expire, self.key, self.pins[-1])
        return Receipt(id, RELEASE, {})

    def _expire(self, pin: str) -> None:
        self.pins.remove(pin)
"""


class Receipt(msgspec.Struct, frozen=True):
    """Says which release has run a request or its task, and which fields of a payment it has received."""

    id: str
    release: tuple[str, ...]
    payment: dict[str, int | str]


def changes_of(release: Release, *kinds: str) -> list[str]:
    return [change for change in release if change.startswith(kinds)]


def closing_change(release: Release) -> str:
    """Return the change that has closed the accounts, or "" if they are open in this release."""
    last = ["", *changes_of(release, CLOSED, OPENED)][-1]
    return last if last.startswith(CLOSED) else ""


def describe(release: Release) -> str:
    return f"the release with {', '.join(release) or 'no change'}"


@lru_cache(maxsize=64)
def load_shop(release: Release) -> UserCode:
    """Return the code of a release. The source also sees the names of this module."""
    namespace: dict[str, Any] = {**globals(), "RELEASE": release, "changes": lambda *kinds: changes_of(release, *kinds)}
    exec(compile(_SOURCE, "shop.py", "exec", dont_inherit=True), namespace)
    definitions = [namespace[name] for name in ("Order", "Account", "checkout", "charge", "refund")]
    return UserCode(definitions, repr(release).encode())

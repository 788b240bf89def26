"""Orders that are paid by card: a saga that reserves stock, charges a payment server, and compensates after a decline.

`python orders_demo.py` runs this file together with the payment server and a web page.
"""

import json
import os
import urllib.request

import quorate


class OutOfStock(quorate.ObjectError):
    """The requested number of items is not available."""


class Declined(quorate.ObjectError):
    """The payment server has not charged this order, and never will."""


def request_receipt(path: str, **body: object) -> str:
    url = os.environ.get("PAYMENTS_URL", "http://127.0.0.1:8090") + path
    with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=3) as response:
        payment = json.load(response)
    if payment["status"] != "charged":
        raise Declined(f"the payment was {payment['status']}")  # An ObjectError is not retried.
    return str(payment["receipt"])


@quorate.activity(attempts=2, timeout=10)
def charge(order: str, card: str, cents: int) -> str:
    """Charge the card and return a receipt. The order is the idempotency key, so a retry cannot charge twice."""
    return request_receipt("/charge", key=order, card=card, cents=cents)


@quorate.activity(attempts=None, timeout=10)
def resolve(order: str) -> str:
    """Return the order's receipt, or else void its key. A mere lookup would miss a charge that is still in flight."""
    return request_receipt("/resolve", key=order)


class Stock(quorate.Object):
    """The items of one product, and its price in cents."""

    price: int = 0
    available: int = 0
    reserved: int = 0
    sold: int = 0

    def add(self, count: int, price: int) -> None:
        self.available += count
        self.price = price

    def _reserve(self, count: int) -> int:
        if not 0 < count <= self.available:
            raise OutOfStock(f"cannot reserve {count} of {self.available} {self.key}")
        self.available -= count
        self.reserved += count
        return self.price * count

    def _sell(self, count: int) -> None:
        self.reserved -= count
        self.sold += count

    def _release(self, count: int) -> None:
        self.reserved -= count
        self.available += count


class Order(quorate.Object, indexes=["customer", "status"], allow_delete=False):
    """One purchase, whose status changes from `paying` to either `paid` or `declined`."""

    customer: str
    product: str
    count: int
    cents: int
    status: str = "paying"
    detail: str = "charging the card"

    def _pay(self, card: str) -> None:
        self.later().run(charge, self.key, card, self.cents).then(Order._paid, on_error=Order._failed)

    def _paid(self, receipt: str) -> None:
        self.status, self.detail = "paid", receipt
        self.later().call(Stock._sell, self.product, self.count)

    def _failed(self, failure: quorate.TaskFailure) -> None:
        if failure.error == "Declined":  # The payment server's verdict on the key covers all earlier attempts.
            self.status, self.detail = "declined", failure.message
            self.later().call(Stock._release, self.product, self.count)  # the compensation
        else:  # After a timeout, a lost response or a crash, the card may have been charged.
            self.detail = "resolving an unknown outcome"
            self.later().run(resolve, self.key).then(Order._paid, on_error=Order._failed)


@quorate.transaction
async def check_out(t: quorate.Transaction, customer: str, product: str, count: int, card: str) -> str:
    """Reserve the items, create the order and schedule its payment, all in one commit. Return the order's key."""
    cents = (await t.get(Stock, product))._reserve(count)
    order = await t.create(Order, customer=customer, product=product, count=count, cents=cents)
    order._pay(card)
    return order.key

"""The booking rules, as replicated objects. Run them with `quorate serve booking.py`.

Each seat is one object. Its methods run one at a time, so two customers can never hold the same seat, and a payment
cannot race with the expiry of its hold.
"""

import os
from datetime import datetime, timedelta
from typing import Literal
from uuid import UUID

from pydantic import BaseModel, Field

import quorate

HOLD_TIME = timedelta(minutes=15)
PRICE_CENTS = 4500
TICKETS_URL = os.environ.get("TICKETS_URL", "http://localhost:8090/tickets")
REFUNDS_URL = os.environ.get("REFUNDS_URL", "http://localhost:8090/refunds")

Status = Literal["free", "held", "sold"]
Outcome = Literal["accepted", "refunded"]


class Customer(BaseModel):
    name: str = Field(min_length=1, max_length=100)
    email: str = Field(pattern=r"^[^@\s]+@[^@\s]+$", max_length=254)


class Hold(BaseModel):
    id: UUID
    customer: Customer
    price_cents: int
    expires_at: datetime


class Payment(BaseModel):
    """A completed payment, as the payment provider reports it. The checkout page supplies the seat and the hold."""

    id: str
    seat: str = Field(min_length=1, max_length=100)
    hold_id: UUID
    amount_cents: int = Field(gt=0)


class SeatTaken(quorate.ObjectError):
    """Another customer holds or has bought the seat."""


class Seat(quorate.Object, allow_delete=False):
    """One seat, whose key is its number, such as "12A"."""

    status: Status = "free"
    hold: Hold | None = None
    payments: dict[str, Outcome] = {}  # noqa: RUF012 (Each object gets its own copy.)

    def reserve(self, hold_id: UUID, customer: Customer) -> Hold:
        """Hold the seat for 15 minutes."""
        if self.status != "free":
            raise SeatTaken(f"seat {self.key} is {self.status}")
        self.status = "held"
        self.hold = Hold(id=hold_id, customer=customer, price_cents=PRICE_CENTS, expires_at=quorate.now() + HOLD_TIME)
        self.later(HOLD_TIME, name="expiry").call(Seat._release, self.key)
        return self.hold

    def pay(self, payment: Payment) -> Outcome:
        """Sell the seat, or refund a payment that is late, has the wrong amount or pays for a sold seat."""
        if payment.id in self.payments:  # Providers deliver a webhook at least once.
            return self.payments[payment.id]
        hold = self.hold if self.status == "held" else None
        if hold is not None and hold.id == payment.hold_id and hold.price_cents == payment.amount_cents:
            self.status = "sold"
            self.later(name="expiry").cancel()
            self.later().post(TICKETS_URL, {"seat": self.key, "email": hold.customer.email})
            self.payments[payment.id] = "accepted"
        else:
            self.later().post(REFUNDS_URL, {"payment_id": payment.id})
            self.payments[payment.id] = "refunded"
        return self.payments[payment.id]

    def _release(self) -> None:
        self.status, self.hold = "free", None

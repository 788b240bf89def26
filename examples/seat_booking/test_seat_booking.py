"""Tests of the seat booking application. Run them with `pytest`; they start their own server."""

import hmac
import json
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from app import app
from booking import REFUNDS_URL, TICKETS_URL, Customer, Payment, Seat
from fastapi.testclient import TestClient

import quorate
from quorate.testing import ScheduledTask, scheduled_tasks

pytestmark = pytest.mark.quorate(objects=[Seat])

SECRET = "test secret"
ANN = {"name": "Ann", "email": "ann@example.com"}
BOB = {"name": "Bob", "email": "bob@example.com"}


@pytest.fixture
def web(quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("WEBHOOK_SECRET", SECRET)
    with TestClient(app) as client:
        yield client


def hold(web: TestClient, customer: dict[str, str]) -> Any:
    return web.post("/seats/12A/holds", json=customer)


def pay(web: TestClient, hold_id: str, secret: str = SECRET) -> Any:
    """Send the webhook as the payment provider would."""
    body = json.dumps({"id": "pay_1", "seat": "12A", "hold_id": hold_id, "amount_cents": 4500}).encode()
    headers = {"content-type": "application/json", "x-signature": hmac.new(secret.encode(), body, "sha256").hexdigest()}
    return web.post("/webhooks/payment", content=body, headers=headers)


def status(web: TestClient) -> Any:
    return web.get("/seats/12A").json()["status"]


def test_underpayment_is_refunded_and_keeps_the_hold() -> None:
    """The rules are ordinary Python, so this test needs no server."""
    seat = Seat(key="12A")
    held = seat.reserve(uuid4(), Customer(**ANN))
    assert seat.pay(Payment(id="pay_1", seat="12A", hold_id=held.id, amount_cents=1)) == "refunded"
    assert scheduled_tasks(seat) == [
        ScheduledTask(delay=900, name="expiry", method=Seat._release, key="12A"),
        ScheduledTask(url=REFUNDS_URL, body={"payment_id": "pay_1"}),
    ]


def test_hold_expires_after_15_minutes(web: TestClient, quorate_server: quorate.Server) -> None:
    assert hold(web, ANN).status_code == 201
    quorate_server.advance_time(timedelta(minutes=14))
    assert hold(web, BOB).status_code == 409
    quorate_server.advance_time(timedelta(minutes=1))
    assert status(web) == "free"
    assert hold(web, BOB).status_code == 201


def test_repeated_webhook_sells_one_ticket(web: TestClient, quorate_server: quorate.Server) -> None:
    hold_id = hold(web, ANN).json()["id"]
    assert pay(web, hold_id).json() == pay(web, hold_id).json() == {"outcome": "accepted"}
    quorate_server.advance_time(timedelta(hours=1))
    assert status(web) == "sold"
    [ticket] = quorate_server.outbound.requests
    assert (ticket.url, ticket.body) == (TICKETS_URL, {"seat": "12A", "email": "ann@example.com"})


def test_late_payment_is_refunded_despite_an_outage(web: TestClient, quorate_server: quorate.Server) -> None:
    hold_id = hold(web, ANN).json()["id"]
    quorate_server.advance_time(timedelta(minutes=15))
    hold(web, BOB)
    quorate_server.outbound.respond(500, 200)
    assert pay(web, hold_id).json() == {"outcome": "refunded"}
    quorate_server.advance_time(timedelta(minutes=1))
    failed, retried = quorate_server.outbound.requests
    assert (retried.url, retried.body) == (REFUNDS_URL, {"payment_id": "pay_1"})
    assert failed.headers["Idempotency-Key"] == retried.headers["Idempotency-Key"]
    assert status(web) == "held"


def test_forged_webhook_is_rejected(web: TestClient) -> None:
    assert pay(web, hold(web, ANN).json()["id"], secret="a guess").status_code == 401
    assert status(web) == "held"

"""The public API. It keeps no state, so any number of copies can run. Start it with `uvicorn app:app`."""

import hmac
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any
from uuid import uuid4

from booking import Customer, Hold, Outcome, Payment, Seat, SeatTaken, Status
from fastapi import Depends, FastAPI, Header, HTTPException, Path, Request
from fastapi.responses import JSONResponse

import quorate


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, Any]]:
    async with quorate.AsyncObjects() as objects:  # Connects to QUORATE_OBJECTS_URL, or to localhost:8000.
        yield {"objects": objects, "webhook_secret": os.environ["WEBHOOK_SECRET"].encode()}


async def get_objects(request: Request) -> quorate.AsyncObjects:
    objects: quorate.AsyncObjects = request.state.objects
    return objects


async def verify_signature(request: Request, x_signature: Annotated[str, Header()] = "") -> None:
    """Reject a webhook unless it carries the HMAC-SHA256 of its body."""
    expected = hmac.new(request.state.webhook_secret, await request.body(), "sha256").hexdigest()
    if not hmac.compare_digest(x_signature.encode(), expected.encode()):
        raise HTTPException(401, "invalid signature")


app = FastAPI(title="Seat booking", lifespan=lifespan)
Objects = Annotated[quorate.AsyncObjects, Depends(get_objects)]
SeatNumber = Annotated[str, Path(pattern=r"^[1-9][0-9]?[A-F]$")]


@app.get("/seats/{seat}")
async def get_seat(seat: SeatNumber, objects: Objects) -> dict[str, Status]:
    return {"status": (await objects.get(Seat, seat)).status}


@app.post("/seats/{seat}/holds", status_code=201)
async def hold_seat(seat: SeatNumber, customer: Customer, objects: Objects) -> Hold:
    try:
        return await objects.call(Seat.reserve, seat, uuid4(), customer)
    except SeatTaken as error:
        raise HTTPException(409, str(error)) from None


@app.post("/webhooks/payment", dependencies=[Depends(verify_signature)])
async def receive_payment(payment: Payment, objects: Objects) -> dict[str, Outcome]:
    return {"outcome": await objects.call(Seat.pay, payment.seat, payment)}


@app.exception_handler(quorate.Unavailable)
@app.exception_handler(quorate.OutcomeUnknown)
async def ask_for_retry(request: Request, error: Exception) -> JSONResponse:
    """A retry is safe: a payment counts once, and a hold whose response was lost expires."""
    return JSONResponse({"detail": "temporarily unavailable"}, 503, {"Retry-After": "1"})

"""What a caller is told."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

import msgspec

from quorate.objects.protocol.messages import UNKNOWN, Problem
from quorate.services.api import Level
from quorate.services.objects.store.commands import Told, object_of
from quorate.services.objects.store.store import Store

OVER_QUOTA: Final = "OverQuota"
"""Name of the problem."""


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """An answer, or why there is none.

    Beside the worker's problems there are those of the engine:

    "too_old"        the request's id is too old, or of tomorrow, so it was not run; `details` has `now_ms`
    "too_large"      a state, or all that a transaction would write
    "conflict"       others changed the same objects until the deadline; `details` has `object`.  Nothing was changed
    "unavailable"    nobody leads, or the disk or the quota is full.  Nothing was changed
    "unknown"        the deadline came first: it may have taken effect.  Repeating it under the same id is safe
    """

    answer: bytes = b""
    """JSON."""
    problem: Problem | None = None
    token: int = 0
    """For `Freshness.token` of the same client's next reads, at any node."""
    level: Level = Level.STRONG
    age_ms: int | None = 0
    """How old the state may be that the answer was made of, when the call came; None: nobody knows."""
    revision: int = 0
    """Of the object that was looked at; 0: it was never written, or a method was called."""


def may_pass(problem: Problem) -> bool:
    """What was asked for before, and ends so, is carried out another time: by code that is mended, or newer."""
    return problem.code in ("failed", "too_long", "too_large", "invalid") or problem.name == UNKNOWN


async def outcome_of(ask: Callable[[Callable[[Outcome], None]], None]) -> Outcome:
    """Wait for what `ask` has told."""
    told: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

    def tell(outcome: Outcome) -> None:
        if not told.done():
            told.set_result(outcome)

    ask(tell)
    return await told


def told_again(data: bytes, token: int, gist: int) -> Outcome:
    """What was told before, if that was about the same."""
    told = msgspec.msgpack.decode(data, type=Told)
    if told.gist != gist:
        return reused()
    return Outcome(told.answer, told.problem, token)


def path_of(key: bytes) -> str:
    """Of an object, as in URLs."""
    target = object_of(key)
    return f"/{target.kind}/{quote(target.key, safe='')}"


def too_old(store: Store, wall_ms: int = 0) -> Outcome:
    """`wall_ms`: this node's clock.  Not where the store has just refused the id: it knows the time better."""
    now_ms = store.timely_ms(wall_ms)
    text = f"the request's id (idempotency-key) begins with a time that is long ago, or to come: now it is {now_ms}"
    return _problem("too_old", "RequestTooOld", text, now_ms=now_ms)


def reused() -> Outcome:
    text = "not carried out: another request had this id (idempotency-key) before; each one needs its own"
    return _problem("invalid", "RequestReused", text)


def too_large(what: str) -> Outcome:
    return _problem("too_large", "TooLarge", what)


def unavailable(why: str) -> Outcome:
    return _problem("unavailable", "Unavailable", f"not carried out: {why}")


def over_quota() -> Outcome:
    text = "not carried out: the objects take all of their quota; delete some, or raise limits.quota_bytes"
    return _problem("unavailable", OVER_QUOTA, text)


def key_cache_full() -> Outcome:
    text = (
        "this attempt was not executed: the cache of opaque idempotency keys is full; retry later with the same key, "
        "or raise objects.idempotency_cache_bytes, or lower objects.idempotency_retention_s"
    )
    return _problem("unavailable", "IdempotencyCacheFull", text)


def upgrade_incomplete() -> Outcome:
    text = (
        "this attempt was not executed: opaque idempotency keys need format 4, which the cluster adopts once every "
        "member is running the newer release; finish the upgrade (docs/upgrades.md), or use a timestamped key"
    )
    return _problem("unavailable", "UpgradeIncomplete", text)


def unknown() -> Outcome:
    text = "whether it was carried out is not known yet; repeating it under the same request id is safe"
    return _problem("unknown", "OutcomeUnknown", text)


def conflict(key: bytes) -> Outcome:
    path = path_of(key)
    return _problem("conflict", "Conflict", f"not carried out: others changed {path} again and again", object=path)


def _problem(code: str, name: str, message: str, **details: object) -> Outcome:
    return Outcome(problem=Problem(code, name, message, json.dumps(details).encode()))


@dataclass(frozen=True, slots=True)
class Page:
    """Some objects of a class, in the order of their keys."""

    keys: tuple[str, ...]
    outcome: Outcome
    """Without an answer."""
    has_more: bool = False

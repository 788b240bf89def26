"""Disturbs the attempts of requests for strongly consistent objects, and checks the responses that a retry would hide.

- An attempt is rejected before it reaches a node, most often when an earlier one may have been executed.
- A response is discarded, and the client learns of it after a delay in which the slot may move.
- A retry has the members of its JSON arguments in another order.
- A copy of a request that supersedes a failure arrives long after the client has received its result.
- A transaction has an id that names no primary slot, or no id at all, as if it came from another HTTP client.
- A read of a journal has the session's oldest token, which a recovered shard must refuse.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from random import Random
from typing import Final

import msgspec

from quorate.client.objects.errors import parse_problem
from quorate.net.http1.batch import BATCH_PATH, BatchedRequest
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.objects.protocol.causal_token import parse_client_token
from quorate.objects.protocol.messages import NEWER_SCHEMA, Problem
from quorate.objects.protocol.request_id import named_slot
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.services.objects.execution.result import shard_failure
from quorate.services.objects.http.common import problem_response
from quorate.services.objects.routing.listing import INDEX_NOT_READY
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.objects.checker import ObjectsHistory
from quorate.simulation.workloads.objects.journals import JOURNAL
from quorate.simulation.workloads.objects.transport import HttpRequest, Proxy

OWN_KEY_PREFIX: Final = "opaque-"
REJECTION_PROBABILITY: Final = 0.01
RETRY_REJECTION_PROBABILITY: Final = 0.15
DISCARD_PROBABILITY: Final = 0.04
OWN_KEY_DISCARD_PROBABILITY: Final = 0.2
LATE_COPY_PROBABILITY: Final = 0.1
MAX_DISCARD_DELAY_S: Final = 1.5


class UnreliableProxy(Proxy):
    """The proxy of one client of strongly consistent objects."""

    def __init__(self, world: ClientWorld, history: ObjectsHistory) -> None:
        super().__init__(world)
        self._history: Final = history
        self._replaced_ids: Final[dict[str, str]] = {}
        self._late_copies: Final[list[HttpRequest]] = []
        self._first_token = NO_TOKEN
        """The first index that this session saw of each shard. It becomes invalid when the shard is recovered."""

    async def forward(self, chosen: HttpClient, request: HttpRequest) -> ClientResponse:
        random, request_id = self._world.random, request.headers.get(_id_header(request), "")
        if self._late_copies and random.random() < LATE_COPY_PROBABILITY:
            self._world.coverage["late copies"] += 1
            with suppress(OSError):
                await super().forward(chosen, self._late_copies.pop(0))
        if "quorate-retry-failed" in request.headers:
            self._late_copies.append(request)
        bodies = self._history.losses.request_bodies
        if request.path == BATCH_PATH:
            parts = msgspec.json.decode(request.body, type=list[BatchedRequest])
            bodies |= {
                key.encode(): part.body.encode() for part in parts if (key := part.idempotency_key or part.request_id)
            }
        elif request_id:
            bodies[request_id.partition("~")[0].encode()] = request.body
            if (disturbed := self._disturb_write(request, request_id)) is None:
                return _rejection(random)
            request = disturbed
        elif request.path.startswith(f"/{JOURNAL}/"):
            request = replace(request, headers={**request.headers, "quorate-token": str(self._first_token)})
        probability = OWN_KEY_DISCARD_PROBABILITY if request_id.startswith(OWN_KEY_PREFIX) else DISCARD_PROBABILITY
        if request.method == "GET" or random.random() >= probability:
            return await super().forward(chosen, request)
        await super().forward(chosen, replace(request, on_data=None))
        self._world.coverage["responses discarded"] += 1
        await asyncio.sleep(random.uniform(0, MAX_DISCARD_DELAY_S))
        return ClientResponse(HTTPStatus.BAD_GATEWAY, {}, b"")

    def _disturb_write(self, request: HttpRequest, request_id: str) -> HttpRequest | None:
        """Return an equivalent request, or None to reject this attempt."""
        random, is_in_doubt = self._world.random, request.headers["quorate-attempt"] != "1"
        if not is_in_doubt and named_slot(request_id) is not None and (roll := random.random()) < 0.3:
            self._replaced_ids[request_id] = "" if roll < 0.1 else request_id.partition("~")[0]
            self._world.coverage["request ids replaced"] += 1
        headers = {**request.headers, _id_header(request): self._replaced_ids.get(request_id, request_id)}
        if not headers[_id_header(request)]:
            del headers[_id_header(request)]
            return None if is_in_doubt else replace(request, headers=headers)  # No node could recognize a retry.
        if random.random() < (RETRY_REJECTION_PROBABILITY if is_in_doubt else REJECTION_PROBABILITY):
            return None
        self._world.coverage["requests retried"] += is_in_doubt
        body = _reorder_members(request.body, random) if is_in_doubt and request.body else request.body
        return replace(request, headers=headers, body=body)

    def on_response(self, request: HttpRequest, response: ClientResponse) -> None:
        super().on_response(request, response)
        token = _token_in(response.headers)
        first_indexes = tuple(sorted(dict([*token.indexes, *self._first_token.indexes]).items()))
        self._first_token = SessionToken(0, first_indexes, self._first_token.merge(token).era)
        if response.status != HTTPStatus.OK:
            self._check_problem(request, response)
        elif request.headers.get("quorate-consistency") == "session":
            sent = _token_in(request.headers)
            for shard, epoch_starts in self._history.losses.first_indexes.items():
                # A renewed token keeps its old indexes, but has the era of the loss that was reported.
                unreported = [index for index in epoch_starts if index > sent.era]
                if any(0 < sent.index_of(shard) < index <= token.index_of(shard) for index in unreported):
                    self._world.fail("shard recovery", f"shard {shard} accepted the old session token {sent}")

    def _check_problem(self, request: HttpRequest, response: ClientResponse) -> None:
        problem, history = parse_problem(response), self._history
        self._world.coverage["queries refused during a backfill"] += problem.error == INDEX_NOT_READY
        is_code_lost = request.path.endswith(tuple(history.new_methods())) and history.may_lose_code()
        is_unknown = problem.code == "not_found" and not (is_code_lost or request.path.startswith("/-/tasks/"))
        if is_unknown or problem.code == NEWER_SCHEMA or problem.error in ("SchemaMismatchError", "ValidationError"):
            self._world.fail("rollouts", f"{request.method} {request.path} failed with a final error: {problem.detail}")


def _id_header(request: HttpRequest) -> str:
    return "idempotency-key" if "idempotency-key" in request.headers else "quorate-request-id"


def _token_in(headers: Mapping[str, str]) -> SessionToken:
    return parse_client_token(headers["quorate-token"]).strong if "quorate-token" in headers else NO_TOKEN


def _rejection(random: Random) -> ClientResponse:
    problem = random.choice([Problem("unauthorized", "BadRequest", ""), shard_failure(0, "no leader").problem])
    assert problem is not None
    response = problem_response(problem)
    return ClientResponse(response.status, {"content-type": response.content_type}, response.body)


def _reorder_members(arguments: bytes, random: Random) -> bytes:
    """Return the same JSON value with another order and formatting."""
    members = [*msgspec.json.decode(arguments, type=dict[str, object]).items()]
    random.shuffle(members)
    return msgspec.json.format(msgspec.json.encode(dict(members)), indent=random.choice([-1, 0, 1]))

"""Defines the result of a client request, and the error results that the service itself produces."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from quorate.objects.protocol.messages import (
    DISK_FULL,
    OUT_OF_DESCRIPTORS,
    QUOTA_EXHAUSTED,
    REPLAY_NOTICE,
    REQUEST_REUSED,
    UNKNOWN_TARGET,
    Problem,
)
from quorate.objects.protocol.request_id import generation_of, request_timestamp_ms
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.services.api import ConsistencyLevel, Group, RejectReason
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.store.commands import CachedResult, parse_object_key
from quorate.services.objects.store.store import ObjectsStore

OVER_QUOTA: Final = "OverQuota"
"""The `Problem.name` of a request that was rejected because the quota is exhausted."""
NEEDS_NEWER_CODE: Final = "NeedsNewerCode"
"""The `Problem.name` of a request that this node's code cannot run, while no node whose code can is reachable."""
_OUTCOME_UNKNOWN: Final = "the request may or may not have been executed; it is safe to retry with the same request id"
REFUSED: Final = "refused"
"""The `Problem.code` with which a node that is overloaded or not the leader makes the forwarder try again."""
WRONG_SHARD: Final = "wrong_shard"
"""The `Problem.code` with which a shard makes the forwarder look for a slot's owner. Clients never see these two."""
MAYBE_EXECUTED: Final = "MaybeExecuted"
"""The `Problem.name` of a `WRONG_SHARD` refusal if the request may have taken effect before its slot moved."""
_RECORDED: Final = b'{"recorded":true'
"""The start of the `Problem.details` of a recorded error."""
_REPLAYED: Final = _RECORDED + b',"replayed":true'


class ObjectReadOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The consistency that a client requests for a read of objects. It is `ReadOptions` with a token for all shards."""

    level: ConsistencyLevel = ConsistencyLevel.STRONG
    max_age_ms: int = 0
    token: SessionToken = NO_TOKEN
    was_session: bool = False
    """Whether a node has raised the level of a session read, which must still fail if the session is lost."""
    is_client: bool = False
    """Whether the access rules apply. Operators are exempt."""

    @property
    def is_session(self) -> bool:
        return self.was_session or self.level is ConsistencyLevel.SESSION

    def as_strong(self) -> ObjectReadOptions:
        """Return the options with which a node repeats the read after it has met a lagging replica."""
        token = self.token if self.is_session else NO_TOKEN
        return ObjectReadOptions(token=token, was_session=self.is_session, is_client=self.is_client)


STRONG_READ: Final = ObjectReadOptions()


class RequestResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The return value or the error of a client's request to the objects service, with consistency metadata."""

    value: bytes = b""
    """The return value, as JSON."""
    problem: Problem | None = None
    token: SessionToken = NO_TOKEN
    """The session token, which the client passes as `ObjectReadOptions.token` in its later reads on any node."""
    level: ConsistencyLevel = ConsistencyLevel.STRONG
    age_ms: int | None = 0
    """The maximum staleness of the state when the request arrived, or None if it is unknown."""
    revision: int = 0
    """The revision of the object whose fields were read. It is 0 for a missing object and for a method call."""
    key_parameter: str | None = None
    """The `find_key_parameter` of a transaction that has succeeded, if its request id names the primary slot."""
    class_version: int = 0
    """See `CallResult.class_version`."""


def session_token(store: ObjectsStore, group: Group) -> SessionToken:
    """Return the session token for a replica's current state."""
    if not (store.ownership.version or store.ownership.owns_all or store.held_slots()):
        return NO_TOKEN  # A new shard has no state to observe, and learns the era with its first slots.
    return SessionToken(store.ownership.version, ((store.shard, group.session_token()),), store.recovery.era)


def check_session(store: ObjectsStore, group: Group, options: ObjectReadOptions) -> RequestResult | None:
    """Return the error for a session read if the session may have seen writes that this shard has lost, or None."""
    if not options.is_session or options.token == NO_TOKEN or options.token.era >= store.recovery.min_session_era:
        return None
    message = (
        f"objects of shard {store.shard} were recovered or restored, so writes that this session has seen may be "
        "lost: continue with the token of this response"
    )
    problem = _error_result("session_lost", "SessionLost", message, shard=store.shard).problem
    return RequestResult(problem=problem, token=session_token(store, group).renewed(store.recovery.era))


def is_retryable(problem: Problem) -> bool:
    """Return whether to retry a task that failed with this problem, because fixed or newer code may succeed."""
    return problem.code in ("failed", "too_long", "too_large", "invalid") or problem.name == UNKNOWN_TARGET


def is_rejection(problem: Problem) -> bool:
    """Return whether the user's code has rejected a call with an `ObjectError`, which fails a task permanently."""
    return problem.code in ("object_error", "exists", "not_found") and not is_retryable(problem)


def raised_on(node: int, problem: Problem | None) -> Problem | None:
    """Set `Problem.node`, unless `node` has itself handed the work to another node."""
    return problem if problem is None or problem.node is not None else msgspec.structs.replace(problem, node=node)


async def await_result[R](start: Callable[[Callable[[R], None]], None]) -> R:
    """Call `start` with a callback, and wait for the result that is passed to the callback."""
    future: asyncio.Future[R] = asyncio.get_running_loop().create_future()

    def on_result(result: R) -> None:
        if not future.done():
            future.set_result(result)

    start(on_result)
    return await future


async def await_results[R](starts: Sequence[Callable[[Callable[[R], None]], None]]) -> list[R]:
    """Like `await_result` for several calls that run concurrently, at much less than the cost of a task for each."""
    results: dict[int, R] = {}

    def start_all(on_done: Callable[[None], None]) -> None:
        def on_result(index: int, result: R) -> None:
            results.setdefault(index, result)
            if len(results) == len(starts):
                on_done(None)

        for index, start in enumerate(starts):
            start(partial(on_result, index))

    if starts:
        await await_result(start_all)
    return [results[index] for index in range(len(starts))]


def replay_cached_result(
    data: bytes, token: SessionToken, request_id: str, fingerprint: int, caller: str | None
) -> RequestResult | None:
    """Return the cached result for a retry, or an error if the id was used for a different request or caller.

    Return None if the request supersedes the cached failure, and therefore has to run.
    """
    cached = msgspec.msgpack.decode(data, type=CachedResult)
    if cached.yields_to(generation_of(request_id), fingerprint, caller):
        return None
    if cached.caller != caller:
        return request_id_reused()
    if cached.fingerprint != fingerprint:
        # The other request's result excludes this one, unless it has replaced this one's in a slot move.
        rejection = request_id_reused()
        return rejection if cached.slot is None else RequestResult(problem=recorded(rejection.problem))
    token = token if cached.token is None else token.merge(cached.token)
    if cached.problem is None or request_timestamp_ms(request_id) is not None:
        return RequestResult(cached.value, recorded(cached.problem), token)
    number = b"" if cached.slot is None else b',"failure":%d' % (cached.generation + 1)
    problem = msgspec.structs.replace(cached.problem, message=cached.problem.message + REPLAY_NOTICE)
    return RequestResult(problem=_prefix_details(problem, _REPLAYED + number), token=token)


def is_replayed_failure(result: RequestResult) -> bool:
    """Return whether a result needs a read index, because a later request may have superseded it."""
    return result.problem is not None and result.problem.details.startswith(_REPLAYED)


def recorded(problem: Problem | None) -> Problem | None:
    """Mark an error as the request's cached result, which proves that no attempt of the request can take effect.

    Any other error describes only the attempt that received it.
    """
    return None if problem is None else _prefix_details(problem, _RECORDED)


def _prefix_details(problem: Problem, start: bytes) -> Problem:
    rest = b"}" if problem.details == b"{}" else b"," + problem.details[1:]
    return msgspec.structs.replace(problem, details=start + rest)


def is_recorded(problem: Problem) -> bool:
    return problem.details.startswith(_RECORDED)


def object_path(key: bytes) -> str:
    """Return the URL path of the object with this row key."""
    return parse_object_key(key).path()


def too_old(store: ObjectsStore, wall_ms: int = 0) -> RequestResult:
    """Return the error for a request id with an unacceptable timestamp.

    `wall_ms` is this node's clock. Omit it if the store has just rejected the id, because its time is more reliable.
    """
    now_ms = store.valid_timestamp_ms(wall_ms)
    message = f"the timestamp in quorate-request-id is too far in the past or future: the current time is {now_ms}"
    return _error_result("too_old", "RequestTooOld", message, now_ms=now_ms)


def request_id_reused() -> RequestResult:
    message = (
        "not executed: this idempotency key or request id was already used for a different request. The first call "
        "took effect, unless it failed or is still running, so a new key can repeat its effect. To get its result, "
        "send it again with the same arguments and credentials. Use a new key only for a separate operation"
    )
    return _error_result("invalid", REQUEST_REUSED, message)


def too_large(message: str) -> RequestResult:
    return _error_result("too_large", "TooLarge", message)


def unavailable(reason: str) -> RequestResult:
    return _error_result("unavailable", "Unavailable", f"not executed: {reason}")


def not_logged(reason: RejectReason, in_doubt: bool) -> RequestResult:
    """Return the error for a commit that the group has rejected. If `in_doubt`, an earlier attempt may take effect."""
    if in_doubt:
        return _error_result("unknown", "OutcomeUnknown", f"{reason.value}; {_OUTCOME_UNKNOWN}")
    return RequestResult(problem=rejected(reason))


def rejected(reason: RejectReason) -> Problem:
    """Return the problem for a write that a log has rejected. Its name tells the client of a lasting shortage."""
    names = {RejectReason.DISK_FULL: DISK_FULL, RejectReason.OUT_OF_DESCRIPTORS: OUT_OF_DESCRIPTORS}
    return Problem("unavailable", names.get(reason, "Unavailable"), f"not executed: {reason.value}")


def forbidden_by_other_code(type_name: str, operation: str) -> Problem:
    """Return the error for an operation that this node's code allows, but the rules of another release do not."""
    message = (
        f"the class {type_name} does not allow callers to {operation} objects in another release: finish the rollout, "
        "or run `quorate schema confirm-access` after a rollback or the removal of a member"
    )
    return Problem("forbidden", "BadRequest", message)


def needs_newer_code(reason: str) -> Problem:
    advice = "retry, and check the rollout with `quorate status`"
    message = f"this attempt was not executed: {reason}, and no node with suitable code is reachable; {advice}"
    return Problem("unavailable", NEEDS_NEWER_CODE, message)


def not_run(problem: Problem, in_doubt: bool) -> RequestResult:
    """Return the error for an attempt that no worker could run. If `in_doubt`, an earlier attempt may take effect."""
    if in_doubt:
        return _error_result("unknown", "OutcomeUnknown", f"{problem.message}; {_OUTCOME_UNKNOWN}")
    return RequestResult(problem=problem)


def refused() -> RequestResult:
    return _error_result(REFUSED, "Refused", "not executed: this node is overloaded, or not the shard's leader")


def wrong_shard(in_doubt: bool) -> RequestResult:
    """Return the refusal of a slot that the shard does not own. If `in_doubt`, a commit may have been applied."""
    return _error_result(WRONG_SHARD, MAYBE_EXECUTED if in_doubt else "WrongShard", "the shard does not own the slot")


def shard_failure(shard: ShardId, reason: str, in_doubt: bool = False) -> RequestResult:
    """Return the error for a request that a shard has not completed by its deadline. `reason` must name the shard."""
    if in_doubt:
        return _error_result("unknown", "OutcomeUnknown", f"{reason}; {_OUTCOME_UNKNOWN}", shard=shard)
    return _error_result("unavailable", "Unavailable", f"not executed: {reason}", shard=shard)


def with_shard(result: RequestResult, shard: ShardId) -> RequestResult:
    """Name the shard in an error that reports a failure of the service and has no details yet."""
    problem = result.problem
    if problem is None or problem.code not in ("unavailable", "unknown") or problem.details != b"{}":
        return result
    return _error_result(problem.code, problem.name, f"{problem.message} (shard {shard})", shard=shard)


def locked_reason(shard: ShardId, key: bytes) -> str:
    return (
        f"{object_path(key)} on shard {shard} stayed locked by a cross-shard transaction; another shard of that "
        "transaction may have lost its quorum"
    )


def no_quorum_reason(shard: ShardId) -> str:
    return f"shard {shard} has no leader that this node can reach; it may have lost its quorum"


def stale_map_reason(shard: ShardId, slot: int, map_version: int) -> str:
    return (
        f"shard {shard} does not own slot {slot}: this node's slot map (version {map_version}) is stale, or the slot "
        "is still being moved; retry, or use another node"
    )


def over_quota(in_doubt: bool = False) -> RequestResult:
    """Return the error for a commit that the quota has rejected. If `in_doubt`, an earlier attempt may take effect."""
    if in_doubt:
        return _error_result("unknown", "OutcomeUnknown", f"{QUOTA_EXHAUSTED}; {_OUTCOME_UNKNOWN}")
    return _error_result("unavailable", OVER_QUOTA, f"not executed: {QUOTA_EXHAUSTED}")


def key_cache_full() -> RequestResult:
    message = (
        "this attempt was not executed: the cache of opaque idempotency keys is full for this caller; retry later with "
        "the same key, or raise objects.idempotency_cache_bytes and limits.quota_bytes, or lower "
        "objects.idempotency_retention_s"
    )
    return _error_result("unavailable", "IdempotencyCacheFull", message)


def outcome_unknown() -> RequestResult:
    return _error_result("unknown", "OutcomeUnknown", _OUTCOME_UNKNOWN)


def too_old_in_doubt(rejection: RequestResult) -> RequestResult:
    """Turn a "too_old" error into an unknown outcome, because an earlier attempt may take effect. It keeps the time."""
    assert rejection.problem is not None
    message = f"{rejection.problem.message}; an earlier attempt with this id may have been executed"
    return RequestResult(problem=Problem("unknown", "OutcomeUnknown", message, rejection.problem.details))


def conflict(key: bytes) -> RequestResult:
    path = object_path(key)
    return _error_result(
        "conflict", "Conflict", f"not executed: other requests kept changing {path} until the deadline", object=path
    )


def _error_result(code: str, name: str, message: str, **details: object) -> RequestResult:
    return RequestResult(problem=Problem(code, name, message, json.dumps(details).encode()))


@dataclass(frozen=True, slots=True)
class KeyPage:
    """One page of the keys of a class's objects, in sorted order."""

    keys: tuple[str, ...]
    result: RequestResult
    """Carries the session token and the consistency level, or the problem for which there are no keys."""
    has_more: bool = False
    positions: tuple[bytes, ...] = ()
    """The `Query.position` of each key."""
    last_position: bytes = b""
    """The position after which the next page starts. A query may have examined objects beyond its last match."""

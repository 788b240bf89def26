"""Executes a request to delete a replicated object, by committing the deletion without running user code."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec

from quorate.objects.protocol.messages import TIMED_OUT, Deletion, ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import STORAGE_SHORTAGES, Group, RejectReason
from quorate.services.objects.execution.commits import FutureWaiter, submit_command
from quorate.services.objects.execution.lock_waits import next_release
from quorate.services.objects.execution.quota import Purpose, Quota
from quorate.services.objects.execution.result import (
    RequestResult,
    forbidden_by_other_code,
    locked_reason,
    no_quorum_reason,
    not_logged,
    outcome_unknown,
    replay_cached_result,
    request_id_reused,
    session_token,
    too_old,
    unavailable,
    wrong_shard,
)
from quorate.services.objects.store.commands import (
    CachedResult,
    Commit,
    make_result_key,
    object_key,
    object_slot,
    request_fingerprint,
)
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore

LEADER_POLL_S: Final = 0.02
REJECTION_BACKOFF_S: Final = 0.25
_LOCAL_REJECTIONS: Final = (RejectReason.STOPPING, *STORAGE_SHORTAGES)
"""The rejections after which another replica may still accept the command."""


async def delete_object(
    store: ObjectsStore,
    group: Group,
    quota: Quota,
    target: ObjectName,
    call: Deletion,
    *,
    is_retry: bool,
    timeout_s: float,
    local_only: bool,
) -> RequestResult:
    """Delete an object through a replica of its shard. Raises `ValueError` if the request id is invalid.

    Unless `local_only`, a replica that knows no leader, is stopping or has no space refuses the slot, and the caller
    forwards it.
    """
    key, result_key, in_doubt, reason = object_key(target), make_result_key(call.request_id), False, ""
    fingerprint = request_fingerprint(target, call)
    slot = key_slot(target.key)
    # A snapshot may soon free space for a deletion. If not, the refusal must reach the caller before its timeout.
    space_deadline_ms = group.now_ms() + 1000 * (timeout_s - 2 * REJECTION_BACKOFF_S)
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                if not store.ownership.owns(slot):
                    return wrong_shard(in_doubt)
                cached = store.results.rows.get(result_key)
                if cached is not None:
                    token = session_token(store, group)
                    replay = replay_cached_result(cached[1], token, call.request_id, fingerprint, call.caller)
                    return replay or request_id_reused()  # A deletion records no failure that it could supersede.
                if not store.results.is_in_window(result_key):
                    return outcome_unknown() if in_doubt else too_old(store, group.wall_ms())
                if group.leadership.leader is None:
                    if not local_only:
                        return wrong_shard(in_doubt)
                    reason = no_quorum_reason(store.shard)
                    # A command submitted now could be executed after its caller has timed out.
                    await asyncio.sleep(LEADER_POLL_S)
                    continue
                revision, _ = store.objects.get(key) or (0, None)
                existed = b"true" if revision else b"false"
                command = _build_commit(
                    target,
                    revision,
                    result_key,
                    CachedResult(existed, None, fingerprint, slot=slot, caller=call.caller),
                )
                # If this replica is stale, the store rejects the commit, and the next iteration sees the new fence.
                if command.forbidden_by in store.fence.disabled:
                    refusal = RequestResult(problem=forbidden_by_other_code(target.type_name, "delete"))
                    return outcome_unknown() if in_doubt else refusal
                if quota.rejects(command, Purpose.DELETION):  # There is always room, but the id may be in the future.
                    return quota.error_for(command, in_doubt or is_retry, Purpose.DELETION)
                waiter = FutureWaiter()
                was_in_doubt, in_doubt = in_doubt, True
                submit_command(group, msgspec.msgpack.encode(command), waiter)
                result = await waiter.future
                if isinstance(result, int):
                    return RequestResult(existed, token=session_token(store, group))
                in_doubt = was_in_doubt or result is None
                if isinstance(result, Aborted) and result.reason is AbortReason.TOO_OLD:
                    return outcome_unknown() if in_doubt else too_old(store)
                if isinstance(result, Aborted) and result.reason is AbortReason.LOCKED:
                    reason = locked_reason(store.shard, key)
                    if store.locks.is_locked(result.key):
                        await next_release(store.locks, result.key)
                elif isinstance(result, RejectReason):
                    if not local_only and result in _LOCAL_REJECTIONS:
                        return wrong_shard(in_doubt)
                    if result in STORAGE_SHORTAGES and (not revision or group.now_ms() >= space_deadline_ms):
                        # A first attempt that changes nothing needs no stored result, so it succeeds without space.
                        if revision or in_doubt or is_retry:
                            return not_logged(result, in_doubt or is_retry)
                        if await _is_missing(store, group, key) and store.results.rows.get(result_key) is None:
                            return RequestResult(existed, token=session_token(store, group))
                    reason = result.value
                    await asyncio.sleep(REJECTION_BACKOFF_S)
    except TimeoutError:
        return outcome_unknown() if in_doubt or is_retry else unavailable(reason or TIMED_OUT)


def _build_commit(target: ObjectName, revision: int, result_key: bytes, result: CachedResult) -> Commit:
    """Return the commit of a deletion. An operator's deletion has no caller, and ignores the access rules."""
    key = object_key(target)
    return Commit(
        ((key, revision),),
        ((key, None),),
        ((result_key, msgspec.msgpack.encode(result)),),
        deleted=(key,),
        slot=result.slot,
        forbidden_by=None if result.caller is None else (target.type_name, "delete"),
    )


async def _is_missing(store: ObjectsStore, group: Group, key: bytes) -> bool:
    """Return whether a linearizable read finds no object, and no prepared transaction that could create it."""
    confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    group.read_index(confirmed.set_result)
    return (
        await asyncio.shield(confirmed)
        and store.ownership.owns(object_slot(key))
        and not store.locks.is_locked(key)
        and store.objects.get(key) is None
    )

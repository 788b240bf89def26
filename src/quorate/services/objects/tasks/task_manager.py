"""Lists, retries and cancels the tasks and dead letters of all shards, for the HTTP API and the admin API.

A listing merges the shards' tasks by id, in the same way as `routing.listing` merges keys. A task keeps its id when its
slot moves, so one that exists throughout is listed exactly once.

An id does not reveal the task's slot. A change therefore looks the task up in all shards, and then sends a command to
the slot's owner. If the task is no longer there, it may have moved, so the change begins again.

A task reveals keys and arguments, and cancelling it removes an effect of a method. `TaskAccess` therefore applies the
access rules of the classes to clients. They also never see the arguments of a function that they cannot call.
Operators are exempt, as in the console. Nobody can read a task's headers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from quorate.objects.model.base import to_url_name
from quorate.objects.protocol.messages import HIDDEN_ARGUMENTS, SHOW_ARGUMENTS, Catalogue, ObjectName, Problem
from quorate.objects.protocol.schema_parts import called_function
from quorate.objects.protocol.task_info import (
    TASK_GONE,
    TASK_NOT_FOUND,
    TaskFilter,
    TaskInfo,
    TaskPage,
    TaskState,
    redact_url,
)
from quorate.services.common.schema_registry import AccessRule
from quorate.services.objects.execution.result import (
    STRONG_READ,
    RequestResult,
    no_quorum_reason,
    object_path,
    shard_failure,
)
from quorate.services.objects.routing.listing import MAX_PAGE_SIZE, KeyLister, ScanFailed
from quorate.services.objects.routing.locator import LocalShard
from quorate.services.objects.routing.messages import CommandOutcome, ScannedTasks, ScanTasks, SubmitCommand
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, RequestLost, ShardClient, ShardGone
from quorate.services.objects.store.commands import (
    CancelTask,
    RetryTask,
    StoredTask,
    Task,
    TaskRole,
    parse_object_key,
)
from quorate.services.objects.store.state import AbortReason
from quorate.services.objects.store.task_index import is_dead_letter, matches_filter, objects_of, task_slot

MAX_BODY_BYTES: Final = 4 << 10
MAX_SCAN_ROWS: Final = 200
MAX_SCAN_BYTES: Final = 1 << 20
"""A replica ends a scan with the row that reaches either limit."""
MAX_SCANS_PER_PAGE: Final = 20
"""Bounds the work for a page if few tasks match."""
_END_OF_IDS: Final = b"\xff"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_TIME_MS: Final = 253_402_300_799_000
"""The end of the year 9999, which is the limit of `datetime`."""


class TaskRequestError(Exception):
    """Raised if tasks could not be listed or changed."""

    def __init__(self, problem: Problem | None) -> None:
        assert problem is not None
        super().__init__(problem.message)
        self.problem: Final = problem


class TaskQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of a request that lists tasks."""

    state: TaskFilter | None = None
    after: str = ""
    limit: int = 100
    object: str | None = None
    """`CLASS/KEY`, a URL path such as `/order/a%20b`, or only a key."""

    def target(self) -> ObjectName | None:
        """Return the object whose tasks are requested. Its class name is empty if any class matches."""
        if (text := self.object) is None:
            return None
        if "/" not in text:
            return ObjectName("", text)
        class_name, _, key = text.removeprefix("/").partition("/")
        return ObjectName(to_url_name(class_name), unquote(key) if text.startswith("/") else key)

    @classmethod
    def parse(cls, parameters: Mapping[str, Any]) -> TaskQuery:
        """Convert the strings of a query. Raises `TaskRequestError` if they are invalid."""
        if parameters.get("state") == "":  # The CLI and the console ask for both states this way.
            parameters = {**parameters, "state": None}
        try:
            query = msgspec.convert(parameters, cls, strict=False)
            if query.state is None and parameters.get("state") is not None:  # msgspec converts "null" to None
                raise msgspec.ValidationError(f"Invalid enum value {parameters['state']!r} - at `$.state`")
            if (target := query.target()) is not None and not target.key:
                raise msgspec.ValidationError("the object's key is missing")
        except msgspec.ValidationError as error:
            message = (
                f"expected object=CLASS/KEY, state=pending|failing|overdue|failed, after=ID and limit=NUMBER: {error}"
            )
            raise TaskRequestError(Problem("invalid", "BadRequest", message)) from None
        if not 1 <= query.limit <= MAX_PAGE_SIZE:
            message = f"limit={query.limit}: must be from 1 to {MAX_PAGE_SIZE}"
            raise TaskRequestError(Problem("invalid", "BadRequest", message))
        return query


class TaskAccess:
    """Decides which tasks a caller may see and change, by the classes that scheduled them and that they call.

    The rules are unknown for a class that was renamed, and for a transaction function, which may have read any object.
    Their tasks get the strictest rules of any class.
    """

    def __init__(self, catalogue: Catalogue | None) -> None:
        """Without a catalogue, everything is allowed."""
        self._catalogue: Final = catalogue
        self._disabled: Final = () if catalogue is None else catalogue.disabled
        self._type_names: Final = () if catalogue is None else catalogue.type_names

    def with_rules(self, rules: Iterable[AccessRule]) -> TaskAccess:
        """Return the access that also obeys the rules of other releases."""
        return TaskAccess(self._catalogue and replace(self._catalogue, disabled=(*{*self._disabled, *rules},)))

    def may_see(self, task: Task) -> bool:
        return self._allows(task, "read") and self._allows(task, "list")

    def may_change(self, task: Task) -> bool:
        return self._allows(task, "delete")

    def _allows(self, task: Task, operation: str) -> bool:
        restricted = [name for name, disabled in self._disabled if disabled == operation]
        names = [parse_object_key(task.origin).type_name]
        if (called := task.spec.owner(None)) is not None:
            names.append(called.type_name)
        if task.spec.callback_of.startswith("/"):  # The task holds the result of a method or a transaction.
            source = replace(task.spec, url=task.spec.callback_of).owner(None)
            names.append("" if source is None else source.type_name)
        return not restricted or all(name in self._type_names and name not in restricted for name in names)


OPERATOR_ACCESS: Final = TaskAccess(None)


class TaskManager:
    """Serves one node's requests to list, retry and cancel tasks, and the scans of its replicas."""

    def __init__(self, client: ShardClient, lister: KeyLister) -> None:
        self._client: Final = client
        self._lister: Final = lister
        client.register(ScanTasks, self._serve, needs_leader=False)

    async def list(self, query: TaskQuery, access: TaskAccess, timeout_s: float) -> TaskPage:
        """Return a page of tasks. Raises `TaskRequestError` if a shard cannot be read."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        after, infos, body_bytes = query.after, list[TaskInfo](), 0
        is_operator = access is OPERATOR_ACCESS
        for _ in range(MAX_SCANS_PER_PAGE):
            request = ScanTasks(
                after.encode() + b"\0", _END_OF_IDS, MAX_SCAN_ROWS, query.state, STRONG_READ, query.target()
            )
            scanned = await self._scan(request, deadline_s)
            tasks, last_key, access = scanned.tasks, scanned.last_key, access.with_rules(scanned.disabled)
            for key, task in tasks.items():
                if access.may_see(task):
                    if len(infos) == query.limit or body_bytes >= MAX_SCAN_BYTES:
                        return TaskPage(infos, infos[-1].id)
                    infos.append(_describe(key, task, is_operator))
                    body_bytes += len(task.spec.body)
            if last_key is None:
                return TaskPage(infos, None)
            after = last_key.decode()
        return TaskPage(infos, after)

    async def change(
        self,
        action: Literal["retry", "cancel"],
        task_id: str,
        access: TaskAccess,
        timeout_s: float,
        *,
        is_retry: bool = False,
        state: TaskState | None = None,
    ) -> None:
        """Retry or cancel a task. `is_retry` says that the caller may have sent this request before.

        With `state`, a task that is found in another state is left unchanged.

        Raises:
            TaskRequestError: There is no such task, the caller may not change it, or a shard is unavailable.
        """
        deadline_s, key, in_doubt = asyncio.get_running_loop().time() + timeout_s, task_id.encode(), is_retry
        command = msgspec.msgpack.encode(RetryTask(task_id) if action == "retry" else CancelTask(task_id))
        while True:
            scanned = await self._scan(ScanTasks(key, key + b"\0", 1, None, STRONG_READ), deadline_s, in_doubt)
            access = access.with_rules(scanned.disabled)
            if (task := scanned.tasks.get(key)) is None or not access.may_see(task):
                raise TaskRequestError(_not_found(task_id, in_doubt))
            if not access.may_change(task):
                message = (
                    f"clients can {action} task {task_id} only if its classes have allow_delete=True; "
                    f"an operator can run `quorate task {action}`"
                )
                raise TaskRequestError(Problem("forbidden", "BadRequest", message))
            if state is not None and is_dead_letter(task) != (state == "failed"):
                message = f"task {task_id} is no longer {state}"
                raise TaskRequestError(Problem("unknown" if in_doubt else "invalid", "BadRequest", message))
            shard = self._client.owner(slot := task_slot(task))
            try:
                async with asyncio.timeout_at(deadline_s):
                    outcome: CommandOutcome = await self._client.request(shard, SubmitCommand(command), resend=False)
            except TimeoutError:
                raise TaskRequestError(shard_failure(shard, no_quorum_reason(shard), True).problem) from None
            except RequestLost:
                in_doubt = True
            except ShardGone:
                await self._client.on_wrong_shard(slot, shard)
            else:
                if isinstance(outcome.result, int):
                    return
                if outcome.result is not None and outcome.result.reason is AbortReason.CONFLICT:
                    message = (
                        f"{object_path(task.origin)} was deleted: create it before you retry its callback {task_id}"
                    )
                    details = msgspec.json.encode({"arguments": [message]})
                    raise TaskRequestError(Problem("not_found", "ObjectNotFound", message, details))
                if outcome.result is not None:
                    await self._client.on_wrong_shard(slot, shard)
                in_doubt = in_doubt or (outcome.result is None and outcome.rejection is None)
            await asyncio.sleep(RETRY_DELAY_S)

    async def _scan(self, request: ScanTasks, deadline_s: float, in_doubt: bool = False) -> ScannedTasks:
        """Return the first tasks of a range in order, merged from all shards."""
        try:
            responses = await self._lister.ask_owners(request, deadline_s)
        except ScanFailed as failure:
            raise TaskRequestError(_as_unknown(failure.result) if in_doubt else failure.result.problem) from None
        last_key = min([response.last_key for response in responses if response.last_key is not None], default=None)
        tasks = {key: task for response in responses for key, task in response.tasks.items()}
        first = {key: tasks[key] for key in sorted(tasks) if last_key is None or key <= last_key}
        return ScannedTasks(first, last_key, (), tuple([rule for response in responses for rule in response.disabled]))

    async def _serve(self, shard: LocalShard, request: ScanTasks) -> ScannedTasks | None:
        if not shard.has_caught_up or not await shard.read_gate.wait(request.options):
            return None
        store, now_ms = shard.store, shard.group.wall_ms()
        keys = store.tasks.candidates(request.state, request.target, request.start, request.end, request.limit + 1)
        tasks: dict[bytes, StoredTask] = {}
        size_bytes, last_key = 0, None
        for index, key in enumerate(keys):
            if index and (index >= request.limit or size_bytes >= MAX_SCAN_BYTES):
                last_key = keys[index - 1]
                break
            size_bytes += len((store.tasks.rows.get(key) or (0, b""))[1])
            task = store.tasks.find(key)
            if task is None or not matches_filter(task, request.state, request.target, now_ms):
                continue
            if task.role is not TaskRole.MARKER and store.ownership.owns(task_slot(task)):
                is_shown = len(task.spec.body) <= MAX_BODY_BYTES and HIDDEN_ARGUMENTS not in task.spec.headers
                is_shown = is_shown and (called_function(task.spec.url), SHOW_ARGUMENTS) not in store.fence.disabled
                body = task.spec.body if is_shown else b""
                tasks[key] = replace(task, spec=replace(task.spec, body=body, headers=()))
        return ScannedTasks(
            tasks, last_key, tuple([(first, stop) for first, stop, _ in store.ownership.ranges()]), store.fence.disabled
        )


def _not_found(task_id: str, in_doubt: bool) -> Problem:
    if in_doubt:
        message = f"there is no task {task_id} now, but an earlier attempt of this request may have taken effect"
        return Problem("unknown", TASK_GONE, message)
    return Problem("not_found", TASK_NOT_FOUND, f"there is no task {task_id}; it may have finished or been cancelled")


def _as_unknown(result: RequestResult) -> Problem:
    assert result.problem is not None
    message = f"{result.problem.message.removeprefix('not executed: ')}; the request may or may not have been executed"
    return Problem("unknown", "OutcomeUnknown", message, result.problem.details)


def _is_public(url: str) -> bool:
    """Return whether a task calls a method or a transaction that clients can call as well."""
    return url.startswith("/") and not url.rpartition("/")[2].startswith("_")


def _describe(key: bytes, task: StoredTask, is_operator: bool) -> TaskInfo:
    spec, failure = task.spec, task.failure
    # The arguments of a callback contain the result or the error of another task.
    is_shown = is_operator or (_is_public(spec.url) and _is_public(spec.callback_of or spec.url))
    try:
        body = msgspec.json.decode(spec.body) if is_shown else None
    except msgspec.DecodeError, RecursionError:
        body = None
    error = None if failure is None else (is_operator and failure.operator_error) or failure.error
    if error and not is_shown and called_function(spec.url) and spec.body != b"{}":
        error = error.partition(": ")[0]  # A function's message may quote its arguments in any form.
    return TaskInfo(
        id=key.decode(),
        state="failed" if is_dead_letter(task) else "pending",
        target=redact_url(spec.url),
        body=body,
        origin=object_path(task.origin) if task.origin else None,
        name=spec.name or None,
        due_at=None if is_dead_letter(task) else _to_datetime(spec.due_ms),
        attempts=task.attempts,
        error=error,
        failed_at=None if failure is None else _to_datetime(failure.time_ms),
        is_running=bool(task.attempt_id),
        outcome_unknown=task.outcome_unknown,
        cron=spec.cron or None,
        objects=tuple([name.path() for name in objects_of(task)]),
        node=task.node if task.attempt_id or failure is None else failure.node,
        started_at=_to_datetime(task.started_ms) if task.attempt_id and task.started_ms else None,
    )


def _to_datetime(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=min(max(time_ms, 0), _MAX_TIME_MS))

"""The backend for Django's Tasks API. Each task is an activity that is named by the task's module path.

A job's only argument is a `_Call`, and its result is an `_Outcome`. Both are stored, so their fields must stay
readable.
"""

from __future__ import annotations

import json
import os
import re
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from math import inf
from traceback import format_exception
from types import MappingProxyType, ModuleType
from typing import Any, Final

import msgspec
from asgiref.sync import sync_to_async
from django.conf import settings
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, InvalidTaskBackend, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from quorate.client.jobs.handle import JobStatus
from quorate.client.jobs.submission import MAX_PRIORITY
from quorate.client.sync_client import Client
from quorate.errors import ObjectError
from quorate.net.wire.job_records import decode_record
from quorate.objects.model.activity import activity, current_activity
from quorate.objects.model.base import SCHEDULES_ATTR, is_activity
from quorate.objects.model.job_calls import job_options

DEFAULT_OPTIONS: Final = MappingProxyType({"attempts": 1, "timeout": 3600, "keep_result": 86_400})
"""Django's API has neither retries nor timeouts, so a task that was written for it may be slow and not idempotent."""
MAX_QUEUE_NAME_LENGTH: Final = 31
"""Django promises IDs of less than 64 characters, and an ID contains the name."""
_RESULT_ID: Final = re.compile(r"(\d{3}-\d{15}-[0-9a-f]{8}-\d+)-(.{1,31})", re.ASCII)
_REFRESHED_FIELDS: Final = ("status", "started_at", "last_attempted_at", "finished_at", "errors", "worker_ids", "value")


class _Call(msgspec.Struct):
    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    backend: str
    queue: str
    priority: int
    run_after: datetime | None
    enqueued_at: datetime


class _Outcome(msgspec.Struct):
    call: _Call
    value: Any
    started_at: datetime
    finished_at: datetime
    worker_ids: list[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result(TaskResult):  # type: ignore[misc]
    """A result that holds its own return value, because Django's field for it is private."""

    value: Any = None

    @property
    def return_value(self) -> Any:
        _ = super(_Result, self).return_value  # It raises unless the task has succeeded.
        return self.value

    def refresh(self) -> None:
        latest = self.task.get_backend().get_result(self.id)
        _update(self, **{name: getattr(latest, name) for name in _REFRESHED_FIELDS})

    async def arefresh(self) -> None:
        await sync_to_async(self.refresh)()


class TaskBackend(BaseTaskBackend):  # type: ignore[misc]
    """A backend for Django's `TASKS` setting that enqueues tasks as jobs for `quorate worker quorate.django`.

    It connects to `QUORATE_URL`. Its `OPTIONS` are those of `quorate.activity`, except for `name`.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True
    """One of Django's feature flags, all of which are set."""

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            activity(name="task", **self.options)
        except (TypeError, ValueError) as error:
            raise InvalidTaskBackend(f"TASKS[{alias!r}]['OPTIONS']: {error}") from error

    def validate_task(self, task: Task) -> None:
        """Raise `InvalidTask` if this backend cannot run the task."""
        super().validate_task(task)
        if not 0 < len(task.queue_name) <= MAX_QUEUE_NAME_LENGTH or not task.queue_name.isprintable():
            raise InvalidTask(f"queue {task.queue_name!r}: expected 1 to {MAX_QUEUE_NAME_LENGTH} printable characters")

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Add a job for the task. Raises `Refused` or `OutcomeUnknown` if the cluster does not confirm it."""
        self.validate_task(task)
        path, queue, priority, run_after = task.module_path, task.queue_name, int(task.priority), task.run_after
        args, kwargs = _to_json([args, kwargs])
        call = _Call(path, args, kwargs, self.alias, queue, priority, run_after, timezone.now())
        at = run_after and run_after.astimezone(UTC)  # Without USE_TZ, it is a local time.
        submitter = _client().queue(queue).options(priority=max(-MAX_PRIORITY, min(priority, MAX_PRIORITY)), at=at)
        result = _make_result(task, call, submitter.submit(_named_activity(path), call).id)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current state of a task. Raises `TaskResultDoesNotExist`, or `Unavailable` during an outage."""
        if (match := _RESULT_ID.fullmatch(str(result_id))) is None or not match[2].isprintable():
            raise TaskResultDoesNotExist(result_id)
        job = _client().queue(match[2]).job(match[1])
        status, data = job._read()
        if status in (JobStatus.CANCELLED, JobStatus.FINISHED_OR_UNKNOWN):
            raise TaskResultDoesNotExist(f"{job} is {status}")
        try:
            if status is JobStatus.SUCCEEDED:
                outcome = msgspec.json.decode(data, type=dict[str, _Outcome])["result"]
                return _set_outcome(_make_result(_find_task(outcome.call), outcome.call, job.id), outcome)
            record = decode_record(data)
            call = msgspec.json.decode(record.arguments, type=dict[str, _Call])["call"]
            result = _make_result(_find_task(call), call, job.id)
        except (msgspec.ValidationError, LookupError, InvalidTask, InvalidTaskBackend) as error:
            raise TaskResultDoesNotExist(f"{job} is not a task of this project: {error}") from error
        result.worker_ids.extend([""] * (record.attempts + (status is JobStatus.RUNNING)))
        if record.attempts or status is JobStatus.DEAD:
            path, traceback = record.error_class or "quorate.JobFailed", record.traceback or record.error
            result.errors.append(TaskError(exception_class_path=path, traceback=traceback))
        if record.failed_ms:
            failed_at = datetime.fromtimestamp(record.failed_ms / 1000, UTC if settings.USE_TZ else None)
            _update(result, last_attempted_at=failed_at, finished_at=failed_at if status is JobStatus.DEAD else None)
        states = {JobStatus.DEAD: TaskResultStatus.FAILED, JobStatus.RUNNING: TaskResultStatus.RUNNING}
        return _update(result, status=states.get(status, TaskResultStatus.READY))


def task_activities() -> list[Callable[..., Any]]:
    """Return an activity for each loaded task. Any of them can reach this backend, through `Task.using`."""
    if not any(isinstance(backend, TaskBackend) for backend in task_backends.all()):
        return []
    tasks = _loaded_tasks()
    periodic = [task.func for task in tasks.values() if hasattr(task.func, SCHEDULES_ATTR)]
    return [*periodic, *(activity(name=path, **_options(task))(_run_task) for path, task in tasks.items())]


def _options(task: Task) -> dict[str, Any]:
    backend = next(each for each in (task.get_backend(), *task_backends.all()) if isinstance(each, TaskBackend))
    options = {**DEFAULT_OPTIONS, **backend.options}
    if is_activity(task.func):
        own = job_options(task.func)
        options |= {"attempts": own.attempts, "backoff": own.backoff, "timeout": own.timeout_s}
        options |= {"concurrency": own.concurrency, "keep_result": own.keep_result_s or options["keep_result"]}
    return options


def _run_task(call: _Call) -> _Outcome:
    """Run one attempt of a task, and send Django's signals. An error of a receiver does not fail the task."""
    info, task, started_at = current_activity(), _find_task(call), timezone.now()
    result, sender = _make_result(task, call, info.idempotency_key), type(task.get_backend())
    result.worker_ids.extend([""] * (info.attempt - 1) + [f"{socket.gethostname()}:{os.getpid()}"])
    _update(result, status=TaskResultStatus.RUNNING, started_at=started_at, last_attempted_at=started_at)
    task_started.send_robust(sender, task_result=result)
    try:
        context = [TaskContext(task_result=result)] if task.takes_context else []
        value = _to_json(task.call(*context, *result.args, **result.kwargs))
    except BaseException as error:
        if isinstance(error, ObjectError) or info.attempt >= (_options(task)["attempts"] or inf):
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            result.errors.append(TaskError(exception_class_path=path, traceback="".join(format_exception(error))))
            _update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            task_finished.send_robust(sender, task_result=result)
        raise
    outcome = _Outcome(call, value, started_at, timezone.now(), result.worker_ids)
    task_finished.send_robust(sender, task_result=_set_outcome(result, outcome))
    return outcome


@cache
def _client() -> Client:
    """Return the process's client. Django creates a backend for each thread or async context."""
    return Client()


@cache
def _named_activity(path: str) -> Callable[[_Call], _Outcome]:
    """Return the activity with which a producer submits a task. Only the worker needs its options."""
    return activity(name=path)(_run_task)


def _to_json(value: Any) -> Any:
    """Return the value that a reader of its JSON gets. Raises `TypeError` or `ValueError`."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def _loaded_tasks(*names: str) -> dict[str, Task]:
    """Return the tasks in these modules, or else in all imported ones, by their paths. This imports nothing."""
    modules = [sys.modules.get(name) for name in names or [*sys.modules]]
    # `isinstance` would evaluate a lazy proxy, such as Django's settings.
    values = [value for module in modules if type(module) is ModuleType for value in [*vars(module).values()]]
    return {value.module_path: value for value in values if issubclass(type(value), Task)}


def _find_task(call: _Call) -> Task:
    """Return a call's task, with the options of its producer. Raises `LookupError`."""
    task = _loaded_tasks(call.task.rpartition(".")[0]).get(call.task) or _loaded_tasks().get(call.task)
    if task is None:
        raise LookupError(f"this process has not loaded the task {call.task!r}")
    return task.using(priority=call.priority, queue_name=call.queue, run_after=call.run_after, backend=call.backend)


def _make_result(task: Task, call: _Call, job_id: str) -> TaskResult:
    """Return the result of a task that has not started."""
    return _Result(
        task=task,
        id=f"{job_id}-{call.queue}",
        status=TaskResultStatus.READY,
        enqueued_at=call.enqueued_at,
        args=call.args,
        kwargs=call.kwargs,
        backend=call.backend,
        errors=[],
        worker_ids=[],
        **dict.fromkeys(["started_at", "finished_at", "last_attempted_at"]),
    )


def _set_outcome(result: TaskResult, outcome: _Outcome) -> TaskResult:
    _update(result, started_at=outcome.started_at, last_attempted_at=outcome.started_at, worker_ids=outcome.worker_ids)
    return _update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=outcome.finished_at, value=outcome.value)


def _update(result: TaskResult, **fields: Any) -> TaskResult:
    for name, value in fields.items():
        object.__setattr__(result, name, value)
    return result

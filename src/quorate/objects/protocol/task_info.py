"""The description of a task that the HTTP API, the admin API and the clients share."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any, Final, Literal, TypeAlias

import msgspec

TaskState: TypeAlias = Literal["pending", "failed"]
"""Whether a task is still to be completed, or has failed permanently."""
TaskFilter: TypeAlias = Literal["pending", "failing", "overdue", "failed"]
"""A `TaskState`, or the pending tasks that have reached `FAILING_ATTEMPTS` or `OVERDUE_AFTER_S`."""
FAILING_ATTEMPTS: Final = 3
OVERDUE_AFTER_S: Final = 60

TASK_NOT_FOUND: Final = "TaskNotFound"
"""The `Problem.name` for an id that names no pending task and no dead letter."""
TASK_GONE: Final = "TaskGone"
"""Replaces `TASK_NOT_FOUND` if an earlier attempt of the same request may have removed the task."""


class TaskInfo(msgspec.Struct, frozen=True):
    """A scheduled call, transaction, activity or HTTP request that is pending or has failed permanently."""

    id: str
    """Identifies the task in `retry_task` and `cancel_task`. It is also the `Idempotency-Key` of an HTTP request."""
    state: TaskState
    """`"pending"`, or `"failed"` for a dead letter."""
    target: str
    """`/CLASS/KEY/METHOD`, `/TRANSACTION`, `activity:NAME`, or only the scheme and host of an HTTP request."""
    body: Any
    """The arguments or the request body, or `None` if they are larger than 4 KiB or contain a model's secrets.

    Clients see only the arguments of public methods and transactions, and not those of a private task's callback.
    """
    origin: str | None
    """The object that scheduled the task, as `/CLASS/KEY`, or `None` if a transaction function did."""
    name: str | None
    """The name that was passed to `later`."""
    due_at: datetime | None
    """The time of the next attempt, or `None` for a dead letter."""
    attempts: int
    """The number of failed attempts. Retrying a dead letter resets it."""
    error: str | None
    """The error of the latest failed attempt. Only operators see the message of an unexpected exception.

    If a function's arguments are private, clients get only the error's name, because the message may quote them.
    """
    failed_at: datetime | None
    """The time of the latest failed attempt."""
    is_running: bool = False
    """Whether an attempt of an activity or HTTP request has started."""
    outcome_unknown: bool = False
    """Whether a failed attempt may have taken effect. See `TaskFailure.outcome_unknown`."""
    cron: str | None = None
    """The cron expression of a recurring task."""
    objects: tuple[str, ...] = ()
    """The objects that the task belongs to, as `/CLASS/KEY`: its origin or those of its transaction, and its target."""
    node: int | None = None
    """The node that runs the current attempt, or else the one that ran the latest failed attempt."""
    started_at: datetime | None = None
    """The time at which the current attempt started, if `is_running`."""


class TaskFailure(msgspec.Struct, frozen=True):
    """Tells an `on_error` callback why a task has failed permanently."""

    error: str
    """The class name of the last attempt's exception, or one of `Timeout`, `Interrupted`, `ProcessEnded`, `TooLarge`,
    `InvalidResult`, `HTTPError`, `NoResponse` and `DestinationRefused`.
    """
    message: str = ""
    """The message of an `ObjectError`, or a description. Other exceptions are only logged, as they may hold secrets."""
    outcome_unknown: bool = False
    """Whether any attempt may have taken effect, or still may. It is always false for calls and transactions."""
    attempts: int = 1
    """The number of attempts that were made."""
    name: str | None = None
    """The name that was passed to `later`."""
    details_json: str = "{}"
    """`details` as JSON text, which lets an object keep the failure in a field."""

    @property
    def details(self) -> dict[str, Any]:
        """The `arguments` and `attributes` of an `ObjectError`, or the `status` and `body` of an HTTP response."""
        return msgspec.json.decode(self.details_json, type=dict[str, Any])

    def __str__(self) -> str:
        return f"{self.error}: {self.message}"


class TaskPage(msgspec.Struct, frozen=True):
    """One page of tasks in the order of their ids. It may be short or empty even if more follow."""

    tasks: list[TaskInfo]
    next: str | None
    """The `after` parameter for the next page, or `None` if this is the last one."""


def redact_url(url: str) -> str:
    """Return a task's URL for listings and logs. Of an HTTP request, only the scheme, the host and the port remain.

    Any other part may be a token. Slack, Discord and Telegram put theirs in the path, in forms that no rule can tell
    from ordinary names.
    """
    if url.startswith("/"):  # a method or a transaction
        return url
    scheme, separator, rest = url.partition("://")
    authority = re.split("[/?#]", rest, maxsplit=1)[0]
    if "@" in rest.removeprefix(authority):  # The port may be the start of a password that contains a slash.
        authority = re.sub(r"^([^\[:]*):[0-9]+$", r"\1:***", authority)
    return scheme + separator + authority.rpartition("@")[2]

"""The base class of `Object`, and the context of a running call: its caller, clock, pending revision and tasks.

`Object` imports `reflection` and `deferred_calls`, so those modules refer to its base class to avoid an import cycle.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import count
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, Final

from quorate.common.duration import to_milliseconds
from quorate.objects.protocol.messages import TaskSpec

TRANSACTION_ATTR: Final = "_quorate_transaction"
"""The attribute that `@quorate.transaction` sets on a function."""

ACTIVITY_ATTR: Final = "_quorate_activity"
"""The attribute in which `@quorate.activity` stores a function's `ActivityOptions`."""

ACTIVITY_NAME_ATTR: Final = "_quorate_activity_name"
"""The attribute that holds the name under which tasks refer to an activity."""

SCHEDULES_ATTR: Final = "_quorate_schedules"
"""The attribute in which `@quorate.periodic` stores the `JobSchedule`s of an activity."""

OWNER_ATTR: Final = "_quorate_owner"
"""The attribute that records the class through which a method is accessed, such as `Stock` for `Stock.take`."""

NO_DEFAULT: Final = object()
"""The class attribute of a field without a default that replaces a built-in attribute, such as `revision: int`."""

IN_OBJECT_CODE: Final[ContextVar[bool]] = ContextVar("quorate_in_object_code")
"""Whether a method or transaction is running, as opposed to an activity. It is unset in a unit test."""

CALLER: Final[ContextVar[str | None]] = ContextVar("caller", default=None)
"""The name of the client whose method call or transaction is running.

It belongs to the call and not to an instance, because instances are cached and serve the calls of many clients.
"""

TASK_LABEL: Final[ContextVar[str]] = ContextVar("quorate_task_label", default="")
"""The `Call.task_label` of the running task."""

LOCAL_INSTANCES: Final[ContextVar[list[ObjectBase] | None]] = ContextVar("quorate_local_instances", default=None)
"""The objects that the running transaction has made by calling their class, which stores nothing."""

WORKER_CLOCK: Final[ContextVar[Callable[[], int] | None]] = ContextVar("quorate_worker_clock", default=None)
"""Returns the Unix time in milliseconds. It is set while a worker runs user code."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def now() -> datetime:
    """Return the cluster's current time in UTC, for use in a method or transaction.

    This is the clock of the node that runs the code, which also measures the delays of `later`. Unlike `datetime.now`,
    it follows `Server.advance_time`. It can step back after a leader change if the nodes' clocks differ. Outside a
    server, for example in a unit test, it is the system clock.

    Example:
        ```python
        self.expires_at = quorate.now() + timedelta(minutes=15)
        ```
    """
    clock = WORKER_CLOCK.get()
    return datetime.now(UTC) if clock is None else to_datetime(clock())


def to_datetime(unix_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=unix_ms)


def to_unix_ms(time: datetime) -> int:
    """Convert an aware time. It is rounded up, so that a task never runs early."""
    return to_milliseconds(time - _EPOCH)


def to_url_name(name: str) -> str:
    """Convert a class name to the form used in URLs, for example `GiftCard` to `gift_card`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name).lower()


class RevisionNotAssigned(BaseException):
    """Abandons a method or transaction that reads a `PendingRevision`.  Callers never see this exception."""


class UnsupportedOperation(TypeError):
    """Raised when user code does something that Quorate does not support, such as passing an unsuitable callback.

    Callers see the message, so it contains names from the code but no data.
    """


class InvalidSchedule(ValueError):
    """Raised for an invalid due time, cron expression or time zone. Callers see the message."""


class PendingRevision:
    """Placeholder for the revision of a replicated object whose latest state is not committed yet.

    The store assigns a revision when it applies a commit, but batching and pipelining run code before that. Code that
    reads the placeholder is abandoned, and runs again after the commit. Other code keeps the benefit of batching.
    """

    __slots__ = ("was_read",)

    def __init__(self) -> None:
        self.was_read = False
        """Checked by the worker, because user code can catch `RevisionNotAssigned`."""

    def __deepcopy__(self, memo: object) -> PendingRevision:
        return self


@dataclass(slots=True)
class PendingTask:
    """A task that user code has scheduled, but that has no due time yet and is not committed."""

    delay_s: float
    spec: TaskSpec
    function: Callable[..., Any] | None = None
    """The method, transaction or activity to run."""
    at: datetime | None = None
    """The due time, if it was given instead of a delay."""
    number: int = field(default_factory=count().__next__, compare=False)
    """Orders the tasks that a transaction and its objects schedule."""

    def due_ms(self, now_ms: int) -> int:
        """Return the Unix time before which the task must not run."""
        return now_ms + int(self.delay_s * 1000) if self.at is None else max(now_ms, to_unix_ms(self.at))


class ObjectBase:
    """The base class of `Object` and `EventualObject`, which holds an instance's key, revision and tasks.

    Quorate's own code uses only these attributes, because a subclass may replace `key`, `revision` and the others.
    """

    __slots__ = ("__dict__", "__weakref__", "_quorate_guard", "_quorate_key", "_quorate_revision", "_quorate_tasks")

    _quorate_key: str
    _quorate_revision: int | PendingRevision
    _quorate_tasks: list[PendingTask]
    """The tasks that the current call has scheduled."""
    _quorate_is_eventual: ClassVar[bool] = False
    _quorate_version: ClassVar[int] = 1
    _quorate_indexes: ClassVar[tuple[str, ...]] = ()
    _quorate_disabled: ClassVar[frozenset[str]] = frozenset({"delete"})
    """The built-in operations that callers may not use. See `Catalogue.disabled`."""

    def __iter__(self) -> Iterator[Any]:
        """Yield the key and the fields as pairs, for `dict(order)`. FastAPI encodes a returned object that way."""
        yield "$key" if "key" in vars(self) else "key", self._quorate_key
        for name, value in vars(self).items():
            yield name, value.to_plain() if self._quorate_is_eventual else value


if TYPE_CHECKING:

    @dataclass(kw_only=True, eq=False)
    class KeyedBase(ObjectBase):
        """Adds `key` to the constructors that type checkers derive from the fields of a user's class."""

        key: str = ""

else:
    KeyedBase = ObjectBase


def public_base(cls: type[ObjectBase]) -> type:
    """Return `quorate.Object` or `quorate.EventualObject`, given that class or one of its subclasses."""
    return next(base for base in cls.__mro__ if ObjectBase in base.__bases__)


def init_metadata(instance: ObjectBase, key: str, revision: int) -> None:
    """Initialize the bookkeeping attributes, which are not part of the object's state."""
    instance._quorate_key = key
    instance._quorate_revision = revision
    instance._quorate_tasks = []


def take_pending_tasks(instance: ObjectBase) -> list[PendingTask]:
    """Remove and return the tasks that the object's methods have scheduled since the last call of this function."""
    tasks = instance._quorate_tasks
    if tasks:
        instance._quorate_tasks = []
    return tasks


def is_transaction(function: object) -> bool:
    # A mock or an RPC client has every attribute.
    return callable(function) and getattr(function, TRANSACTION_ATTR, None) is True


def is_activity(function: object) -> bool:
    return type(function) is FunctionType and hasattr(function, ACTIVITY_ATTR)


def reject_wrapped_activity(value: object) -> None:
    """Raise `TypeError` if a decorator has replaced an activity with an object that is not a function."""
    if not is_activity(value) and inspect.getattr_static(value, ACTIVITY_ATTR, None) is not None:
        raise TypeError(
            f"{getattr(value, '__name__', value)}: an activity must be a function, but a decorator such as "
            "functools.cache has replaced it: move that decorator to a helper function that the activity calls"
        )


def receiver_count(function: object) -> int:
    """Return how many leading parameters the worker supplies: 1 for `self` or a `Transaction`, and 0 in an activity."""
    return 0 if is_activity(function) else 1

"""Quorate: a distributed coordination service and consensus simulator in pure Python.

The main entry points are:

- `Client` and `AsyncClient`, for keys, watches, locks, queues and other recipes on a Quorate or etcd cluster.
- `Object`, `Objects` and `AsyncObjects`, to define and call replicated objects.
- `EventualObject` and the `crdt` package, for objects that accept writes during a network partition.
- `StateMachine`, `Replicated` and `AsyncReplicated`, to embed a replicated state machine in your own program.
- `Server`, to run a server in tests.

The exceptions are described in `quorate.errors`, and the architecture in `docs/internals/design.md`.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from quorate._version import __version__ as __version__

if TYPE_CHECKING:
    from quorate.client.async_client import AsyncClient
    from quorate.client.objects.client import AsyncObjects, Objects
    from quorate.client.recipes.job import AsyncJob, Job
    from quorate.client.recipes.lock import AsyncLock, Lock
    from quorate.client.recipes.queue import PartiallyEnqueued, QueueEmpty
    from quorate.client.shared.values import Change, Entry
    from quorate.client.sync_client import Client
    from quorate.common.retry_policy import Backoff
    from quorate.errors import (
        CallFailed,
        CannotStart,
        ClientClosed,
        CommandError,
        Compacted,
        Conflict,
        InvalidCommand,
        InvalidState,
        LeadershipLost,
        LockLost,
        NodeStopped,
        NotAcquired,
        ObjectError,
        ObjectExists,
        ObjectNotFound,
        OutcomeUnknown,
        QuorateError,
        Refused,
        SessionLost,
        StateMachineFailed,
        Unavailable,
        VersionMismatch,
    )
    from quorate.objects.model.activity import activity, current_activity
    from quorate.objects.model.base import now
    from quorate.objects.model.eventual_object import EventualObject
    from quorate.objects.model.json_values.encoder import JsonValue
    from quorate.objects.model.object import Object, meta
    from quorate.objects.model.outbound import Secret
    from quorate.objects.model.transaction import Transaction, transaction
    from quorate.objects.protocol.task_info import TaskFailure, TaskInfo
    from quorate.statemachine.base import StateMachine, command
    from quorate.statemachine.embedded import embedded_cluster
    from quorate.statemachine.replicated import AsyncReplicated
    from quorate.statemachine.sync_replicated import Replicated
    from quorate.testing.server import Server

_MODULE_BY_NAME = MappingProxyType(
    {
        **dict.fromkeys(
            (
                "CallFailed",
                "CannotStart",
                "ClientClosed",
                "CommandError",
                "Compacted",
                "Conflict",
                "InvalidCommand",
                "InvalidState",
                "LeadershipLost",
                "LockLost",
                "NodeStopped",
                "NotAcquired",
                "OutcomeUnknown",
                "ObjectError",
                "ObjectExists",
                "ObjectNotFound",
                "QuorateError",
                "Refused",
                "StateMachineFailed",
                "SessionLost",
                "VersionMismatch",
                "Unavailable",
            ),
            "quorate.errors",
        ),
        "AsyncClient": "quorate.client.async_client",
        "AsyncJob": "quorate.client.recipes.job",
        "AsyncLock": "quorate.client.recipes.lock",
        "AsyncObjects": "quorate.client.objects.client",
        "Replicated": "quorate.statemachine.sync_replicated",
        "Backoff": "quorate.common.retry_policy",
        "Change": "quorate.client.shared.values",
        "Client": "quorate.client.sync_client",
        "Entry": "quorate.client.shared.values",
        "EventualObject": "quorate.objects.model.eventual_object",
        "Job": "quorate.client.recipes.job",
        "Lock": "quorate.client.recipes.lock",
        "JsonValue": "quorate.objects.model.json_values.encoder",
        "Object": "quorate.objects.model.object",
        "Objects": "quorate.client.objects.client",
        "PartiallyEnqueued": "quorate.client.recipes.queue",
        "QueueEmpty": "quorate.client.recipes.queue",
        "AsyncReplicated": "quorate.statemachine.replicated",
        "Secret": "quorate.objects.model.outbound",
        "Server": "quorate.testing.server",
        "StateMachine": "quorate.statemachine.base",
        "TaskFailure": "quorate.objects.protocol.task_info",
        "TaskInfo": "quorate.objects.protocol.task_info",
        "Transaction": "quorate.objects.model.transaction",
        "activity": "quorate.objects.model.activity",
        "command": "quorate.statemachine.base",
        "current_activity": "quorate.objects.model.activity",
        "embedded_cluster": "quorate.statemachine.embedded",
        "meta": "quorate.objects.model.object",
        "now": "quorate.objects.model.base",
        "transaction": "quorate.objects.model.transaction",
    }
)
"""Maps each public name to its module. Names are imported lazily, because importing any submodule runs this file."""


__all__ = [
    "AsyncClient",
    "AsyncJob",
    "AsyncLock",
    "AsyncObjects",
    "AsyncReplicated",
    "Backoff",
    "CallFailed",
    "CannotStart",
    "Change",
    "Client",
    "ClientClosed",
    "CommandError",
    "Compacted",
    "Conflict",
    "Entry",
    "EventualObject",
    "InvalidCommand",
    "InvalidState",
    "Job",
    "JsonValue",
    "LeadershipLost",
    "Lock",
    "LockLost",
    "NodeStopped",
    "NotAcquired",
    "Object",
    "ObjectError",
    "ObjectExists",
    "ObjectNotFound",
    "Objects",
    "OutcomeUnknown",
    "PartiallyEnqueued",
    "QueueEmpty",
    "QuorateError",
    "Refused",
    "Replicated",
    "Secret",
    "Server",
    "SessionLost",
    "StateMachine",
    "StateMachineFailed",
    "TaskFailure",
    "TaskInfo",
    "Transaction",
    "Unavailable",
    "VersionMismatch",
    "activity",
    "command",
    "current_activity",
    "embedded_cluster",
    "meta",
    "now",
    "transaction",
]


def __dir__() -> list[str]:
    """Include the lazily imported names, so that tab completion finds them."""
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept every misspelled name

    def __getattr__(name: str) -> Any:
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(_MODULE_BY_NAME[name]), name)

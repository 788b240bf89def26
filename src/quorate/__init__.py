"""Quorate: a distributed coordination service and consensus simulator in pure Python.

The main entry points are:

- `Client` and `AsyncClient`, for keys, watches, locks, queues and other recipes on a Quorate or etcd cluster.
- `Object`, `Objects` and `AsyncObjects`, to define and call replicated objects.
- `EventualObject` and the `crdt` package, for objects that accept writes during a network partition.
- `StateMachine`, `Replicated` and `AsyncReplicated`, to embed a replicated state machine in your own program.
- `Server`, to run a server in tests.

The other public modules are `crdt`, `testing`, `twophase`, `simulation`, `celery` and `pytest_plugin`.
All others are private: see `docs/reference/stability.md`. The architecture is described in `docs/internals/design.md`.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from quorate._version import __version__ as __version__

if TYPE_CHECKING:
    from quorate.client.async_client import AsyncClient
    from quorate.client.jobs.administration import DeadLetter, QueueCounts
    from quorate.client.jobs.handle import (
        AsyncJobHandle,
        JobCancelled,
        JobFailed,
        JobHandle,
        JobPending,
        JobStatus,
        ResultNotKept,
    )
    from quorate.client.jobs.job import AsyncJob, Job
    from quorate.client.jobs.queue import AsyncQueue, JobRequest, PartiallyEnqueued, Queue, QueueEmpty
    from quorate.client.jobs.submission import AsyncSubmitter, DedupId, Submitter
    from quorate.client.kv.lease import AsyncLease, Lease, LeaseLike
    from quorate.client.kv.transaction import AsyncKVTransaction, KVTransaction, LockLike
    from quorate.client.kv.watch import AsyncWatch, Watch
    from quorate.client.objects.client import (
        AsyncKeyedRequest,
        AsyncObjects,
        Consistency,
        KeyedRequest,
        Objects,
        ObjectsOptions,
    )
    from quorate.client.objects.node_pool import EventualConsistency
    from quorate.client.objects.queries import Page
    from quorate.client.objects.watch import AsyncObjectWatch, ObjectWatch
    from quorate.client.recipes.barrier import AsyncBarrier, Barrier
    from quorate.client.recipes.config import AsyncConfig, Config, ConfigSettings
    from quorate.client.recipes.counter import AsyncCounter, Counter
    from quorate.client.recipes.cron import AsyncCron, Cron
    from quorate.client.recipes.discovery import AsyncRegistration, AsyncService, Instance, Registration, Service
    from quorate.client.recipes.double_barrier import AsyncDoubleBarrier, DoubleBarrier
    from quorate.client.recipes.election import AsyncElection, Election, Leader
    from quorate.client.recipes.lock import AsyncLock, Lock
    from quorate.client.recipes.rate_limiter import AsyncLimiter, Limiter, RateLimitResult
    from quorate.client.recipes.rwlock import AsyncReadWriteLock, AsyncRWLockHandle, ReadWriteLock, RWLockHandle
    from quorate.client.recipes.semaphore import AsyncPermit, AsyncSemaphore, Permit, Semaphore
    from quorate.client.recipes.wait_queue import Contender
    from quorate.client.shared.config import ClientOptions
    from quorate.client.shared.values import Change, Entry, Key, Value
    from quorate.client.sync_client import Client
    from quorate.common.duration import Duration
    from quorate.common.retry_policy import Backoff
    from quorate.common.runtime.random_source import RandomSource
    from quorate.consensus.api.replica import Leadership, Role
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
        PermanentError,
        QuorateError,
        Refused,
        SessionLost,
        StateMachineFailed,
        Unavailable,
        VersionMismatch,
        VersionRefused,
    )
    from quorate.objects.model.activity import ActivityInfo, activity, current_activity
    from quorate.objects.model.base import now
    from quorate.objects.model.deferred_calls import TaskBuilder, TaskHandle
    from quorate.objects.model.eventual_object import EventualObject, meta
    from quorate.objects.model.job_calls import periodic
    from quorate.objects.model.json_values.encoder import JsonValue
    from quorate.objects.model.object import Object
    from quorate.objects.model.outbound import Secret
    from quorate.objects.model.transaction import Transaction, transaction
    from quorate.objects.protocol.task_info import TaskFailure, TaskInfo, TaskState
    from quorate.statemachine.base import StateMachine, command
    from quorate.statemachine.embedded import embedded_cluster
    from quorate.statemachine.replicated import AsyncReplicated, ReaderConsistency, StateMachineReader
    from quorate.statemachine.sync_replicated import Replicated
    from quorate.testing.server import Server

_NAMES_BY_MODULE = MappingProxyType(
    {
        "quorate.client.async_client": ("AsyncClient",),
        "quorate.client.recipes.cron": ("AsyncCron", "Cron"),
        "quorate.client.kv.lease": ("AsyncLease", "Lease", "LeaseLike"),
        "quorate.client.kv.transaction": ("AsyncKVTransaction", "KVTransaction", "LockLike"),
        "quorate.client.kv.watch": ("AsyncWatch", "Watch"),
        "quorate.client.objects.client": (
            "AsyncKeyedRequest",
            "AsyncObjects",
            "Consistency",
            "KeyedRequest",
            "Objects",
            "ObjectsOptions",
        ),
        "quorate.client.objects.node_pool": ("EventualConsistency",),
        "quorate.client.objects.queries": ("Page",),
        "quorate.client.objects.watch": ("AsyncObjectWatch", "ObjectWatch"),
        "quorate.client.recipes.barrier": ("AsyncBarrier", "Barrier"),
        "quorate.client.recipes.config": ("AsyncConfig", "Config", "ConfigSettings"),
        "quorate.client.recipes.counter": ("AsyncCounter", "Counter"),
        "quorate.client.recipes.discovery": (
            "AsyncRegistration",
            "AsyncService",
            "Instance",
            "Registration",
            "Service",
        ),
        "quorate.client.recipes.double_barrier": ("AsyncDoubleBarrier", "DoubleBarrier"),
        "quorate.client.recipes.election": ("AsyncElection", "Election", "Leader"),
        "quorate.client.jobs.handle": (
            "AsyncJobHandle",
            "JobCancelled",
            "JobFailed",
            "JobHandle",
            "JobPending",
            "JobStatus",
            "ResultNotKept",
        ),
        "quorate.client.jobs.job": ("AsyncJob", "Job"),
        "quorate.client.jobs.submission": ("AsyncSubmitter", "DedupId", "Submitter"),
        "quorate.client.recipes.lock": ("AsyncLock", "Lock"),
        "quorate.client.jobs.administration": ("DeadLetter", "QueueCounts"),
        "quorate.client.jobs.queue": ("AsyncQueue", "JobRequest", "PartiallyEnqueued", "Queue", "QueueEmpty"),
        "quorate.client.recipes.rate_limiter": ("AsyncLimiter", "Limiter", "RateLimitResult"),
        "quorate.client.recipes.rwlock": ("AsyncRWLockHandle", "AsyncReadWriteLock", "RWLockHandle", "ReadWriteLock"),
        "quorate.client.recipes.semaphore": ("AsyncPermit", "AsyncSemaphore", "Permit", "Semaphore"),
        "quorate.client.recipes.wait_queue": ("Contender",),
        "quorate.client.shared.config": ("ClientOptions",),
        "quorate.client.shared.values": ("Change", "Entry", "Key", "Value"),
        "quorate.client.sync_client": ("Client",),
        "quorate.common.duration": ("Duration",),
        "quorate.common.retry_policy": ("Backoff",),
        "quorate.common.runtime.random_source": ("RandomSource",),
        "quorate.consensus.api.replica": ("Leadership", "Role"),
        "quorate.errors": (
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
            "ObjectError",
            "ObjectExists",
            "ObjectNotFound",
            "OutcomeUnknown",
            "PermanentError",
            "QuorateError",
            "Refused",
            "SessionLost",
            "StateMachineFailed",
            "Unavailable",
            "VersionMismatch",
            "VersionRefused",
        ),
        "quorate.objects.model.activity": ("ActivityInfo", "activity", "current_activity"),
        "quorate.objects.model.base": ("now",),
        "quorate.objects.model.deferred_calls": ("TaskBuilder", "TaskHandle"),
        "quorate.objects.model.eventual_object": ("EventualObject", "meta"),
        "quorate.objects.model.job_calls": ("periodic",),
        "quorate.objects.model.json_values.encoder": ("JsonValue",),
        "quorate.objects.model.object": ("Object",),
        "quorate.objects.model.outbound": ("Secret",),
        "quorate.objects.model.transaction": ("Transaction", "transaction"),
        "quorate.objects.protocol.task_info": ("TaskFailure", "TaskInfo", "TaskState"),
        "quorate.statemachine.base": ("StateMachine", "command"),
        "quorate.statemachine.embedded": ("embedded_cluster",),
        "quorate.statemachine.replicated": ("AsyncReplicated", "ReaderConsistency", "StateMachineReader"),
        "quorate.statemachine.sync_replicated": ("Replicated",),
        "quorate.testing.server": ("Server",),
    }
)
"""The public names that each module defines. They are imported lazily, because every submodule imports this file."""
_MODULE_BY_NAME = MappingProxyType({name: module for module, names in _NAMES_BY_MODULE.items() for name in names})

__all__ = [
    "ActivityInfo",
    "AsyncBarrier",
    "AsyncClient",
    "AsyncConfig",
    "AsyncCounter",
    "AsyncCron",
    "AsyncDoubleBarrier",
    "AsyncElection",
    "AsyncJob",
    "AsyncJobHandle",
    "AsyncKVTransaction",
    "AsyncKeyedRequest",
    "AsyncLease",
    "AsyncLimiter",
    "AsyncLock",
    "AsyncObjectWatch",
    "AsyncObjects",
    "AsyncPermit",
    "AsyncQueue",
    "AsyncRWLockHandle",
    "AsyncReadWriteLock",
    "AsyncRegistration",
    "AsyncReplicated",
    "AsyncSemaphore",
    "AsyncService",
    "AsyncSubmitter",
    "AsyncWatch",
    "Backoff",
    "Barrier",
    "CallFailed",
    "CannotStart",
    "Change",
    "Client",
    "ClientClosed",
    "ClientOptions",
    "CommandError",
    "Compacted",
    "Config",
    "ConfigSettings",
    "Conflict",
    "Consistency",
    "Contender",
    "Counter",
    "Cron",
    "DeadLetter",
    "DedupId",
    "DoubleBarrier",
    "Duration",
    "Election",
    "Entry",
    "EventualConsistency",
    "EventualObject",
    "Instance",
    "InvalidCommand",
    "InvalidState",
    "Job",
    "JobCancelled",
    "JobFailed",
    "JobHandle",
    "JobPending",
    "JobRequest",
    "JobStatus",
    "JsonValue",
    "KVTransaction",
    "Key",
    "KeyedRequest",
    "Leader",
    "Leadership",
    "LeadershipLost",
    "Lease",
    "LeaseLike",
    "Limiter",
    "Lock",
    "LockLike",
    "LockLost",
    "NodeStopped",
    "NotAcquired",
    "Object",
    "ObjectError",
    "ObjectExists",
    "ObjectNotFound",
    "ObjectWatch",
    "Objects",
    "ObjectsOptions",
    "OutcomeUnknown",
    "Page",
    "PartiallyEnqueued",
    "PermanentError",
    "Permit",
    "Queue",
    "QueueCounts",
    "QueueEmpty",
    "QuorateError",
    "RWLockHandle",
    "RandomSource",
    "RateLimitResult",
    "ReadWriteLock",
    "ReaderConsistency",
    "Refused",
    "Registration",
    "Replicated",
    "ResultNotKept",
    "Role",
    "Secret",
    "Semaphore",
    "Server",
    "Service",
    "SessionLost",
    "StateMachine",
    "StateMachineFailed",
    "StateMachineReader",
    "Submitter",
    "TaskBuilder",
    "TaskFailure",
    "TaskHandle",
    "TaskInfo",
    "TaskState",
    "Transaction",
    "Unavailable",
    "Value",
    "VersionMismatch",
    "VersionRefused",
    "Watch",
    "activity",
    "command",
    "current_activity",
    "embedded_cluster",
    "meta",
    "now",
    "periodic",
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

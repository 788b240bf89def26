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

from quorate._version import __version__ as __version__

# Importing any submodule runs this file, so each name is imported only on its first use.
lazy from quorate.client.async_client import AsyncClient
lazy from quorate.client.jobs.administration import DeadLetter, QueueCounts
lazy from quorate.client.jobs.handle import (
    AsyncJobHandle,
    JobCancelled,
    JobFailed,
    JobHandle,
    JobPending,
    JobStatus,
    ResultNotKept,
)
lazy from quorate.client.jobs.job import AsyncJob, Job
lazy from quorate.client.jobs.queue import AsyncQueue, JobRequest, PartiallyEnqueued, Queue, QueueEmpty
lazy from quorate.client.jobs.submission import AsyncSubmitter, DedupId, Submitter
lazy from quorate.client.kv.lease import AsyncLease, Lease, LeaseLike
lazy from quorate.client.kv.transaction import AsyncKVTransaction, KVTransaction, LockLike
lazy from quorate.client.kv.watch import AsyncWatch, Watch
lazy from quorate.client.objects.client import (
    AsyncKeyedRequest,
    AsyncObjects,
    Consistency,
    KeyedRequest,
    Objects,
    ObjectsOptions,
)
lazy from quorate.client.objects.node_pool import EventualConsistency
lazy from quorate.client.objects.queries import Page
lazy from quorate.client.objects.watch import AsyncObjectWatch, ObjectWatch
lazy from quorate.client.recipes.barrier import AsyncBarrier, Barrier
lazy from quorate.client.recipes.config import AsyncConfig, Config, ConfigSettings
lazy from quorate.client.recipes.counter import AsyncCounter, Counter
lazy from quorate.client.recipes.cron import AsyncCron, Cron
lazy from quorate.client.recipes.discovery import AsyncRegistration, AsyncService, Instance, Registration, Service
lazy from quorate.client.recipes.double_barrier import AsyncDoubleBarrier, DoubleBarrier
lazy from quorate.client.recipes.election import AsyncElection, Election, Leader
lazy from quorate.client.recipes.lock import AsyncLock, Lock
lazy from quorate.client.recipes.rate_limiter import AsyncLimiter, Limiter, RateLimitResult
lazy from quorate.client.recipes.rwlock import AsyncReadWriteLock, AsyncRWLockHandle, ReadWriteLock, RWLockHandle
lazy from quorate.client.recipes.semaphore import AsyncPermit, AsyncSemaphore, Permit, Semaphore
lazy from quorate.client.recipes.wait_queue import Contender
lazy from quorate.client.shared.config import ClientOptions
lazy from quorate.client.shared.values import Change, Entry, Key, Value
lazy from quorate.client.sync_client import Client
lazy from quorate.common.duration import Duration
lazy from quorate.common.retry_policy import Backoff
lazy from quorate.common.runtime.random_source import RandomSource
lazy from quorate.consensus.api.replica import Leadership, Role
lazy from quorate.errors import (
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
lazy from quorate.objects.model.activity import ActivityInfo, activity, current_activity
lazy from quorate.objects.model.base import now
lazy from quorate.objects.model.deferred_calls import TaskBuilder, TaskHandle
lazy from quorate.objects.model.eventual_object import EventualObject, meta
lazy from quorate.objects.model.job_calls import periodic
lazy from quorate.objects.model.json_values.encoder import JsonValue
lazy from quorate.objects.model.object import Object
lazy from quorate.objects.model.outbound import Secret
lazy from quorate.objects.model.transaction import Transaction, transaction
lazy from quorate.objects.protocol.task_info import TaskFailure, TaskInfo, TaskState
lazy from quorate.statemachine.base import StateMachine, command
lazy from quorate.statemachine.embedded import embedded_cluster
lazy from quorate.statemachine.replicated import AsyncReplicated, ReaderConsistency, StateMachineReader
lazy from quorate.statemachine.sync_replicated import Replicated
lazy from quorate.testing.server import Server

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

"""Provides the samples of Consul's sessions, events and restores for `structs`."""

from __future__ import annotations

import msgspec

from quorate.services.consul.store import events, restore, sessions

_SESSION = sessions.Session(
    id="s1",
    node="s2",
    name="s3",
    lock_delay_ns=4,
    deletes_keys=True,
    ttl="s5",
    ttl_ms=6,
    node_checks=("s7",),
    service_checks=("s8",),
    create_index=9,
)
_EVENT = events.Event(
    id="s1", name="s2", payload=b"b3", node_filter="s4", service_filter="s5", tag_filter="s6", agents=("s7",)
)

SESSION_SAMPLES: tuple[msgspec.Struct, ...] = (
    _SESSION,
    sessions.Timer(session="s1", timeout_ms=2),
    sessions.CreateSession(session=_SESSION),
    sessions.DestroySession(id="s1"),
    sessions.ExpireTimers(timer_ids=(1,), min_index=2),
    sessions.AcquireLock(key="s1", value=b"b2", flags=3, session="s4"),
    sessions.ReleaseLock(key="s1", value=b"b2", flags=3, session="s4"),
    _EVENT,
    events.FireEvent(event=_EVENT),
    restore.BeginRestore(id="s1"),
    restore.StageRestore(id="s1", data=b"b2", ends_record=True),
    restore.FinishRestore(id="s1", index=2),
    restore.AbortRestore(id="s1"),
    restore.CreateSigningKey(key=b"b1"),
    restore.ResumeProbes(),
)

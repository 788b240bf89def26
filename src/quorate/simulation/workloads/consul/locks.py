"""Workload activities that create Consul sessions, hold locks with them, and let them end in every possible way.

A request with an unknown outcome may be applied late. A session therefore never acquires a lock after it has sent a
release, so that a late release cannot end a hold that the checker relies on.
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.simulation.workloads.consul.checker import TTL_FACTOR, Hold, SessionRecord
from quorate.simulation.workloads.consul.client import WorkloadClient, kv_operation
from quorate.simulation.workloads.consul.values import use_register

LOCK_PREFIX: Final = "locks/"
LOCKS: Final = (f"{LOCK_PREFIX}a", f"{LOCK_PREFIX}b")
TTLS_S: Final = (1, 2)
"""Far below Consul's minimum, so that many sessions expire during a run."""
LOCK_DELAYS_S: Final = (0.001, 0.5, 2.0)
ACQUIRE_TIMEOUT_S: Final = 3.0
LATE_RENEWALS: Final = 10
LATE_OFFSET_RANGE_S: Final = (-0.02, 0.1)
"""When late renewals start, relative to the session's deadline. They race with the leader's periodic expiry check."""
MAX_LATE_GAP_S: Final = 0.015


class ActiveSession:
    """A session that a simulated client renews until it is abandoned, is destroyed or has ended."""

    def __init__(self, client: WorkloadClient, record: SessionRecord) -> None:
        self.record = record
        self.id = record.id
        self.has_ended = False
        self._client = client
        self._task = asyncio.ensure_future(self._renew_periodically())

    async def _renew_periodically(self) -> None:
        while not self.has_ended:
            await asyncio.sleep(self.record.ttl_s / 2)
            await self.renew()

    async def renew(self) -> None:
        reply = await self._client.request("PUT", f"session/renew/{self.id}")
        if reply.status == 200:
            self.record.renewed_s = max(self.record.renewed_s, reply.sent_s)
            self._client.coverage["sessions renewed"] += 1
        elif reply.status == 404:
            self.note_ended(reply.received_s)

    def note_ended(self, at_s: float) -> None:
        if not self.has_ended and not self.record.is_bound and at_s < self.record.destroyed_s:
            self._client.coverage["sessions expired"] += 1
        self.has_ended = True
        self.record.seen_ended_s = min(self.record.seen_ended_s, at_s)

    def abandon(self) -> None:
        self._task.cancel()

    async def destroy(self) -> None:
        self.abandon()
        self.record.destroyed_s = self._client.world.now_s()
        reply = await self._client.request("PUT", f"session/destroy/{self.id}")
        self._client.coverage["sessions destroyed"] += reply.status == 200

    async def watch_expiry(self) -> None:
        """Stop renewing, and read the session until about its deadline. Then send a burst of renewals."""
        client = self._client
        self.abandon()
        await self.renew()
        deadline_s = self.record.renewed_s + TTL_FACTOR * self.record.ttl_s
        while (remaining_s := deadline_s - client.world.now_s()) > 0.4:
            await self._check_exists()
            await asyncio.sleep(min(0.3, remaining_s))
        await asyncio.sleep(deadline_s - client.world.now_s() + client.random.uniform(*LATE_OFFSET_RANGE_S))
        renewals = []
        for _ in range(LATE_RENEWALS):
            renewals.append(asyncio.ensure_future(self.renew()))
            await asyncio.sleep(client.random.uniform(0.0, MAX_LATE_GAP_S))
        await asyncio.gather(*renewals)
        await self._check_exists()

    async def _check_exists(self) -> None:
        reply = await self._client.read(f"session/info/{self.id}", self._client.linearizable_mode())
        if reply.is_answer and not reply.json():
            self.note_ended(reply.received_s)


async def create_session(client: WorkloadClient) -> ActiveSession | None:
    """Create a session with random options. Return None if the request failed or its outcome is unknown."""
    random = client.random
    ttl_s, lock_delay_s, is_bound = random.choice(TTLS_S), random.choice(LOCK_DELAYS_S), random.random() < 0.2
    body: dict[str, object] = {
        "TTL": f"{ttl_s}s",
        "LockDelay": f"{lock_delay_s}s",
        "Behavior": random.choice(("release", "delete")),
    }
    if not is_bound:
        body["Checks"] = []
    reply = await client.request("PUT", "session/create", body)
    if reply.status != 200:
        return None
    can_fail = is_bound and not client.has_shared_agent
    record = SessionRecord(reply.json()["ID"], client.name, ttl_s, lock_delay_s, reply.sent_s, can_fail)
    client.history.sessions.append(record)
    return ActiveSession(client, record)


async def use_session(client: WorkloadClient) -> None:
    """Keep a session alive for a while, and then renew it at the last moment."""
    session = await create_session(client)
    if session is not None:
        await _work_until(client, client.world.now_s() + client.random.uniform(0.0, 4.0))
        await session.watch_expiry()


async def _work_until(client: WorkloadClient, deadline_s: float) -> None:
    while client.world.now_s() < deadline_s and client.should_continue():
        await use_register(client)
        await client.throttle()


async def use_lock(client: WorkloadClient) -> None:
    """Acquire a lock and make fenced writes. Then release it, destroy the session, or continue past its expiry."""
    session = await create_session(client)
    if session is None:
        return
    lock, roll = client.random.choice(LOCKS), client.random.random()
    hold = await _acquire(client, session, lock)
    if hold is not None:
        for _ in range(client.random.randrange(1, 5)):
            await _fenced_write(client, session, hold)
            await client.throttle()
    if hold is None or roll < 0.5:
        # A release by a session that is not the holder must change nothing.
        if hold is not None:
            hold.released_s = client.world.now_s()
        reply = await client.request("PUT", f"kv/{lock}?release={session.id}")
        client.coverage["locks released"] += reply.json() is True
    elif roll < 0.65:
        session.abandon()
        await _work_until(client, client.world.now_s() + TTL_FACTOR * session.record.ttl_s + 1.0)
        await _fenced_write(client, session, hold)
        return
    await session.destroy()
    if hold is not None and roll > 0.8:
        await _work_until(client, client.world.now_s() + session.record.lock_delay_s + 0.3)
        await _fenced_write(client, session, hold)


async def _acquire(client: WorkloadClient, session: ActiveSession, lock: str) -> Hold | None:
    deadline_s = client.world.now_s() + ACQUIRE_TIMEOUT_S
    while client.world.now_s() < deadline_s and client.should_continue() and not session.has_ended:
        if client.random.random() < 0.5:
            reply = await client.request("PUT", f"kv/{lock}?acquire={session.id}", client.new_text().encode())
        else:
            operation = kv_operation("lock", lock, client.new_text(), Session=session.id)
            reply = await client.request("PUT", "txn", [operation])
        if reply.status == 200 and reply.json():
            hold = Hold(lock, session.record, reply.received_s, reply.sent_s)
            client.history.holds.append(hold)
            client.coverage["locks acquired"] += 1
            return hold
        if b"invalid session" in reply.body:
            session.note_ended(reply.received_s)
        elif reply.is_answer:
            entries = (await client.read(f"kv/{lock}", client.linearizable_mode())).json()
            is_held = bool(entries and entries[0].get("Session"))
            client.coverage["held locks refused" if is_held else "free locks refused"] += 1
        await client.throttle()
    return None


async def _fenced_write(client: WorkloadClient, session: ActiveSession, hold: Hold) -> None:
    """Write the key that the lock protects if the session still holds the lock, as Vault does."""
    fence = kv_operation("check-session", hold.lock, Session=session.id)
    reply = await client.request("PUT", "txn", [fence, kv_operation("set", f"guarded/{hold.lock}", client.new_text())])
    if reply.status == 200:
        hold.confirmed_s = reply.sent_s
        client.coverage["fenced writes accepted"] += 1
    elif reply.status == 409:
        # The holder has not released the lock, so only the end of its session can have taken it.
        session.note_ended(reply.received_s)
        client.coverage["fenced writes rejected"] += 1


async def fail_bound_check(client: WorkloadClient) -> None:
    """Bind a session to a check of an external node, and verify that it ends when the check fails or is removed."""
    node = f"external-{client.new_text().replace('.', '-')}"
    registration = {"Node": node, "Address": "192.0.2.1"}
    check = {"CheckID": "alive", "Name": "alive", "Status": "passing"}
    if (await client.request("PUT", "catalog/register", {**registration, "Check": check})).status != 200:
        return
    created = await client.request("PUT", "session/create", {"Node": node, "Checks": ["alive"]})
    roll = client.random.random()
    if roll < 0.5:
        reply = await client.request(
            "PUT", "catalog/register", {**registration, "Check": {**check, "Status": "critical"}}
        )
    else:
        reply = await client.request(
            "PUT", "catalog/deregister", {"Node": node, "CheckID": "alive" if roll < 0.75 else ""}
        )
    if created.status == reply.status == 200:
        info = await client.read(f"session/info/{created.json()['ID']}", client.linearizable_mode())
        if info.json():
            client.world.fail("bound session", f"a session outlived its health check: {info.body!r}")
        client.coverage["sessions ended by checks"] += info.is_answer
    await client.request("PUT", "catalog/deregister", {"Node": node})

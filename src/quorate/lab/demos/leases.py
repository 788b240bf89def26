"""A fencing token stops a paused lock holder from overwriting its successor's data.

Ann acquires a lock with the real client and pauses just before writing to external storage. Her lease expires, and Bob
acquires the lock and writes. Then Ann resumes and writes too. In the broken run, the storage ignores fencing tokens.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from random import Random
from typing import Final
from unittest.mock import patch

from quorate.client.async_client import AsyncClient
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import ScriptedCluster, scripted_cluster
from quorate.lab.demos.support.narration import MessageText, NarratedTrace
from quorate.player.frames import StateView
from quorate.player.text import Text
from quorate.services.etcd.store import commands

TTL_S: Final = 2.0
PAUSE_S: Final = 3.0


@dataclass(slots=True)
class Storage:
    """A storage service outside the cluster, which holds one value."""

    checks_tokens: bool
    value: str = ""
    highest_token: int = 0

    def write(self, value: str, token: int) -> bool:
        if self.checks_tokens and token < self.highest_token:
            return False
        self.value, self.highest_token = value, max(token, self.highest_token)
        return True


class ReportWriters:
    """Clients that update a report under a lock. The trace shows their calls, and the three nodes as one place."""

    def __init__(self, cluster: ScriptedCluster, storage: Storage) -> None:
        self.trace = NarratedTrace(lambda: cluster.simulation.now_s, self._observe)
        self.tokens: dict[str, int] = {}
        self.holder = ""
        self.paused = ""
        self._cluster, self._storage = cluster, storage

    async def update(self, name: str) -> bool:
        """Acquire the lock and write to the storage. Return whether the storage accepted the write."""
        trace = self.trace
        async with AsyncClient(self._cluster.testbed.cluster.client_addresses()[0], random=Random(name)) as client:
            lock = client.lock("report", ttl=TTL_S)
            request = trace.post(name, "quorate", MessageText(Text("acquire, TTL {ttl:g} s", ttl=TTL_S)))
            trace.deliver(request, Text("The lock is taken, so the request waits.") if self.holder else None)
            token = await lock.acquire()
            assert lock.held
            self.holder = name
            reason = Text("Each holder gets a higher fencing token than the one before.")
            grant = trace.post(
                "quorate", name, MessageText(Text("granted, token {token}", token=token), "response", reason)
            )
            self.tokens[name] = token
            trace.deliver(grant)

            await asyncio.sleep(0.1)  # A pause at this point comes after the check and before the write.
            accepted = self._write(name, token)
        self.holder = ""  # Closing the client has released the lock.
        return accepted

    def _write(self, name: str, token: int) -> bool:
        trace, storage = self.trace, self._storage
        request = trace.post(name, "storage", MessageText(Text("write, token {token}", token=token)))
        accepted = storage.write(name, token)
        response = MessageText(Text("ok"), "response")
        if not accepted:
            effect = Text("It has seen a higher token, so the sender has lost the lock.")
            label = Text("rejected: {token} < {highest}", token=token, highest=storage.highest_token)
            response = MessageText(label, "rejection")
        elif storage.checks_tokens:
            effect = Text("It has seen no higher token, so it stores the data.")
        else:
            effect = Text("It stores the data without checking the token.")
        trace.deliver(request, effect)
        trace.deliver(trace.post("storage", name, response))
        return accepted

    def _observe(self) -> dict[str, StateView]:
        storage = self._storage
        lock = Text("held by {name}", name=self.holder) if self.holder else Text("lock is free")
        data = Text("data of {name}", name=storage.value) if storage.value else Text("no data")
        highest = f"token {storage.highest_token}" if storage.checks_tokens and storage.value else ""
        states = {
            "quorate": StateView(Text("lock service"), detail=lock),
            "storage": StateView(term=highest, detail=data),
        }
        for name in ("ann", "bob"):
            role = Text("paused") if name == self.paused else Text("client")
            states[name] = StateView(role, f"token {self.tokens[name]}" if name in self.tokens else "")
        return states


def run(broken: bool) -> Outcome:
    storage = Storage(checks_tokens=not broken)
    expire = commands.expire

    def note_expiry(lease_id: int, epoch: int) -> bytes:
        writers.holder = ""
        trace.explain("quorate", "note", Text("lease expires"), Text("Ann has not renewed her lease, so it expires."))
        return expire(lease_id, epoch)

    with scripted_cluster() as cluster, patch.object(commands, "expire", note_expiry):
        writers = ReportWriters(cluster, storage)
        simulation, trace = cluster.simulation, writers.trace
        ann, bob = (cluster.client(name, node=0).machine for name in ("ann", "bob"))

        trace.caption = Text("Ann and Bob use a lock to take turns at writing a report.")
        anns_task = simulation.start(ann, writers.update("ann"))
        simulation.step_while(lambda: "ann" not in writers.tokens)
        writers.paused = "ann"
        explanation = Text("Just before her write, Ann's process pauses for {time:g} s.", time=PAUSE_S)
        trace.explain("ann", "note", Text("pauses for {time:g} s", time=PAUSE_S), explanation)
        ann.pause()

        def resume() -> None:
            writers.paused = ""
            trace.explain(
                "ann", "note", Text("resumes"), Text("Ann resumes, and believes that she still holds the lock.")
            )
            ann.resume()

        simulation.after(PAUSE_S, resume)
        simulation.run(bob, writers.update("bob"))
        simulation.step_while(lambda: not anns_task.done())

        if storage.value != "bob":
            explanation = Text("Ann has overwritten Bob's data, although she had already lost the lock to him.")
            trace.explain("storage", "violation", Text("Bob's data is lost"), explanation)
        return trace.outcome(
            Text(
                "Ann held the lock with token {ann} and paused. Bob acquired it with token {bob}. The storage "
                "{result}, and holds {owner}'s data.",
                ann=writers.tokens["ann"],
                bob=writers.tokens["bob"],
                result=Text("accepted Ann's late write") if anns_task.result() else Text("rejected Ann's late write"),
                owner=storage.value.title(),
            )
        )

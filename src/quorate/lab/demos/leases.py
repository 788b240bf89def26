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


def run(broken: bool) -> Outcome:
    storage = Storage(checks_tokens=not broken)
    expire = commands.expire

    def note_expiry(lease_id: int, epoch: int) -> bytes:
        cluster.note("quorate", "note", "lease expires")
        return expire(lease_id, epoch)

    with scripted_cluster() as cluster, patch.object(commands, "expire", note_expiry):
        # The diagram shows the three nodes as one column, and its arrows are calls and their results.
        simulation, tokens = cluster.simulation, dict[str, int]()
        ann, bob = (cluster.client(name, node=0).machine for name in ("ann", "bob"))

        anns_task = simulation.start(ann, _update_report(cluster, "ann", storage, tokens))
        simulation.step_while(lambda: "ann" not in tokens)
        cluster.note("ann", "note", f"pauses for {PAUSE_S:g} s")
        ann.pause()

        def resume() -> None:
            cluster.note("ann", "note", "resumes")
            ann.resume()

        simulation.after(PAUSE_S, resume)
        simulation.run(bob, _update_report(cluster, "bob", storage, tokens))
        simulation.step_while(lambda: not anns_task.done())

        anomaly = storage.value != "bob"
        if anomaly:
            cluster.note("storage", "violation", "Bob's data is lost")
        return Outcome(
            cluster.events(),
            f"Ann held the lock with token {tokens['ann']} and paused. Bob acquired it with token {tokens['bob']}. "
            f"The storage {'accepted' if anns_task.result() else 'rejected'} Ann's late write, "
            f"and holds {storage.value.title()}'s data.",
            anomaly,
        )


async def _update_report(cluster: ScriptedCluster, name: str, storage: Storage, tokens: dict[str, int]) -> bool:
    """Acquire the lock and write to the storage. Return whether the storage accepted the write."""

    def message(sender: str, receiver: str, text: str) -> None:
        now_s = cluster.simulation.now_s
        cluster.trace.receive(receiver, now_s, cluster.trace.send(sender, now_s, receiver, text))

    async with AsyncClient(cluster.testbed.cluster.client_addresses()[0], random=Random(name)) as client:
        lock = client.lock("report", ttl=TTL_S)
        message(name, "quorate", f"acquire, TTL {TTL_S:g} s")
        token = await lock.acquire()
        message("quorate", name, f"granted, token {token}")
        assert lock.held
        tokens[name] = token

        await asyncio.sleep(0.1)  # A pause at this point comes after the check and before the write.
        message(name, "storage", f"write, token {token}")
        accepted = storage.write(name, token)
        message("storage", name, "ok" if accepted else f"rejected: {token} < {storage.highest_token}")
        return accepted

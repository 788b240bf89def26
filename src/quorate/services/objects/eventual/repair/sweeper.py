"""Frees the metadata that deletions leave behind: extra contexts, and the tallies of counters that have been reset.

A reset tally must stay while an increment that the reset has not seen may still arrive. Its writer knows that there is
none, and removes it. So does any replica once the writer has sealed its ID. But a writer that was wiped, removed, or
left behind by a restore or recovery does neither. The first replica then asks every member, and discards the tally if:

- the writer is *fenced*: no member writes under its ID, and all know the same members and talk to no other node;
- every current replica has merged the reset; and
- no member has a larger total. A former replica counts too, because it may have the last copy of an increment.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.crdt.context import Dot
from quorate.crdt.entries import Entries, Tally
from quorate.objects.protocol.eventual import decode_entries, encode_entries
from quorate.services.objects.eventual.call_queues import BuiltIn, CallQueues, QueuedCall
from quorate.services.objects.eventual.messages import ConfirmedResets, ConfirmResets
from quorate.services.objects.eventual.peers import PeerChannel
from quorate.services.objects.eventual.placement import Placement
from quorate.services.objects.eventual.requests import EventualResult
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.store.commands import object_slot, parse_object_key
from quorate.services.sharded import RouterHost

KEYS_PER_TICK: Final = 500
BYTES_PER_KEY: Final = 500
"""Decoding this much of an object's state counts as one more key."""
PAUSE_MS_PER_KEY: Final = 0.3
"""The pause after a pass, for each key that it could not free. Such keys stay while a member is down."""
MAX_PAUSE_MS: Final = 10_000
CLEANUP_TIMEOUT_S: Final = 10.0
CONFIRMATION_TIMEOUT_S: Final = 2.0
CONFIRMATION_DELAY_S: Final = 0.5
"""A writer that is running removes its own tallies in this time, which saves asking the members about them."""


class Sweeper:
    """Passes over one node's objects with leftover metadata after every change, and frees what it can."""

    def __init__(
        self,
        host: RouterHost,
        table: ObjectTable,
        placement: Placement,
        writer: Writer,
        peers: PeerChannel,
        queues: CallQueues,
        tasks: BackgroundTasks,
    ) -> None:
        self._host: Final = host
        self._table: Final = table
        self._placement: Final = placement
        self._writer: Final = writer
        self._peers: Final = peers
        self._queues: Final = queues
        self._tasks: Final = tasks
        self._unswept: list[bytes] = []
        self._swept_version = 0
        self._pause_ms = 0.0
        self._last_tick_ms = 0
        self._unconfirmed: dict[bytes, None] = {}
        """The objects whose reset tallies wait for the members' confirmation."""
        self._is_confirming = False

    def schedule_pass(self) -> None:
        """Make another pass even if the table does not change."""
        self._swept_version = 0

    def is_idle(self) -> bool:
        return not self._unswept

    def tick(self, now_ms: int) -> None:
        table = self._table
        if not self._unswept:
            if self._swept_version == table.version or now_ms < self._last_tick_ms + min(self._pause_ms, MAX_PAUSE_MS):
                return
            self._pause_ms = 0.0
            self._unswept, self._swept_version = [*table.extra_contexts, *table.reset_keys], table.version
        self._last_tick_ms, budget = now_ms, float(KEYS_PER_TICK)
        can_confirm = all(map(self._host.is_connected, self._placement.members))
        while self._unswept and budget > 0:
            key = self._unswept.pop()
            cost = self._cost(key)
            budget -= cost
            table.discard_extra_context(key)
            slots = self._placement.range_of(object_slot(key))
            if key in table.reset_keys and slots.is_local:
                if self._writer.cleanup(key).removed:
                    self._clean_up(key, [])
                    continue
                if can_confirm and self._host.node_id == min(slots.view.voters, default=None):
                    self._unconfirmed[key] = None
            if key in table.reset_keys or key in table.extra_contexts:
                self._pause_ms += cost * PAUSE_MS_PER_KEY
        if self._unconfirmed and not self._is_confirming:
            self._is_confirming = True
            self._tasks.spawn(self._confirm_all())

    def _cost(self, key: bytes) -> float:
        return 1 + len(self._table.get(key)) / BYTES_PER_KEY if key in self._table.reset_keys else 1

    def _clean_up(self, key: bytes, confirmed: list[Dot]) -> None:
        deadline_s = asyncio.get_running_loop().time() + CLEANUP_TIMEOUT_S
        cleanup = QueuedCall(BuiltIn.CLEANUP, deadline_s, self._table.version, partial(self._on_cleanup, confirmed))
        self._queues.submit(parse_object_key(key), cleanup)

    def _on_cleanup(self, confirmed: list[Dot], result: EventualResult | None) -> None:
        for dot in confirmed:
            self._writer.confirmed_resets.pop(dot, None)
        if result is not None and result.problem is not None:
            self.schedule_pass()

    # --- the tallies of fenced writers -------------------------------------------------------

    async def _confirm_all(self) -> None:
        await asyncio.sleep(CONFIRMATION_DELAY_S)
        keys, self._unconfirmed = [*self._unconfirmed], {}
        while keys:
            resets: dict[bytes, Entries] = {}
            budget = float(KEYS_PER_TICK)
            while keys and budget > 0:
                key = keys.pop()
                budget -= self._cost(key)
                if key in self._table.reset_keys:
                    entries = decode_entries(self._table.get(key)).items()
                    resets[key] = {dot: each for dot, each in entries if isinstance(each, Tally) and each.is_reset()}
            if resets and not await self._confirm(resets):
                self.schedule_pass()
                break
        self._is_confirming = False
        if self._unconfirmed:
            self.schedule_pass()

    async def _confirm(self, resets: dict[bytes, Entries]) -> bool:
        """Discard the tallies that all members confirm. Return False if a member has not responded."""
        members, ranges = self._placement.members, self._placement.ranges
        request = ConfirmResets(
            [
                (key, encode_entries(tallies), self._placement.range_of(object_slot(key)).peers)
                for key, tallies in resets.items()
            ]
        )
        responses = self._peers.ask_all(members, request, CONFIRMATION_TIMEOUT_S)
        confirmed = {dot for tallies in resets.values() for dot in tallies}
        for _ in members:
            response = (await responses.get())[1]
            if not isinstance(response, ConfirmedResets) or response.members != members:
                return False
            confirmed.intersection_update(response.dots)
        if not members or (members, ranges) != (self._placement.members, self._placement.ranges):
            return False
        for key, tallies in resets.items():
            if dots := [dot for dot in tallies if dot in confirmed]:
                self._writer.confirmed_resets.update({dot: tallies[dot] for dot in dots})
                self._clean_up(key, dots)
            if len(dots) < len(tallies):
                self.schedule_pass()
        return True

    def confirm_resets(self, request: ConfirmResets) -> ConfirmedResets:
        """Return the reset tallies of which this node cannot bring back any count."""
        host, members, dots = self._host, self._placement.members, []
        if any(node not in members and host.is_connected(node) for node in host.peers()):
            return ConfirmedResets([], {})
        for key, tallies, replicas in request.objects:
            entries, context = decode_entries(self._table.get(key)), self._table.context_of(key)
            for dot, tally in decode_entries(tallies).items():
                ours = entries.get(dot)
                if self._is_replica(key, replicas):
                    is_merged = ours == tally or (ours is None and dot in context)
                else:
                    is_merged = not isinstance(ours, Tally) or (isinstance(tally, Tally) and tally.merge(ours) == tally)
                if is_merged and dot[0] != self._table.replica_id:
                    dots.append(dot)
        return ConfirmedResets(dots, members)

    def _is_replica(self, key: bytes, replicas: tuple[NodeId, ...]) -> bool:
        """Return whether this node is a replica in the requesting node's view, or in its own."""
        return self._host.node_id in replicas or self._placement.range_of(object_slot(key)).is_local

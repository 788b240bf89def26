"""Gives each slot exactly one owner after shards were recovered. `store.recovery` explains the rules."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from quorate.services.common.shard_map import ShardId, ShardMap, SlotMove
from quorate.services.objects.resharding.mover import MovingShard
from quorate.services.objects.routing.messages import ReconcileOutcome, ReconcileSlots
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient
from quorate.services.objects.store.commands import Reconcile
from quorate.services.objects.store.ownership import subtract_slots
from quorate.services.sharded import Reconciliation


async def reconcile_shards(
    client: ShardClient, shard_map: ShardMap, recovered: Collection[ShardId], version: int
) -> Reconciliation:
    """Implement `quorate.services.sharded.Router.reconcile_shards`."""

    async def log(commands: Mapping[ShardId, Reconcile]) -> dict[ShardId, ReconcileOutcome]:
        requests = [
            asyncio.create_task(client.request(shard, ReconcileSlots(command))) for shard, command in commands.items()
        ]
        try:
            return dict(zip(commands, await asyncio.gather(*requests), strict=True))
        finally:
            for request in requests:
                request.cancel()

    # Every shard is sealed, because any of them may later receive paused outbound requests from a recovered one.
    sealed = await log(dict.fromkeys(shard_map.groups, Reconcile(version)))
    # All shards enter the new era before a recovered one serves, because it refuses sessions that saw an earlier era.
    era = max(outcome.first_index for outcome in sealed.values())
    await log(dict.fromkeys(shard_map.groups, Reconcile(version, era=era)))
    move = shard_map.next_move()
    adopted = None if move is None else _adopted_part(move, sealed[move.target])
    ranges = (shard_map if adopted is None else shard_map.with_move(adopted)).ranges
    commands = {
        shard: Reconcile(version, tuple((r.start, r.end) for r in ranges if r.shard == shard), shard_map.version)
        for shard in sorted({*recovered, *(() if move is None else (move.source, move.target))})
    }
    if move is not None and adopted is None:
        commands[move.source] = replace(commands[move.source], min_revision=sealed[move.target].first_index)
    # A recovered shard may need another one to decide its prepared transactions, so all get their slots first.
    outcomes = await log(commands)
    while unfinished := {shard: command for shard, command in commands.items() if outcomes[shard].in_doubt_count}:
        await asyncio.sleep(4 * RETRY_DELAY_S)
        outcomes |= await log(unfinished)
    lost = [span for shard in sorted(recovered) for span in outcomes[shard].lost_slots]
    return Reconciliation(adopted, subtract_slots(lost))


def _adopted_part(move: SlotMove, target: ReconcileOutcome) -> SlotMove | None:
    """Return the first slots of a move if its sealed target has adopted them."""
    if target.ownership_version != move.version:
        return None
    end = next((end for start, end in target.slots if start <= move.start < end), None)
    return None if end is None else replace(move, end=min(end, move.end))


async def on_reconcile(shard: MovingShard, request: ReconcileSlots) -> ReconcileOutcome | None:
    """Log a `Reconcile` on a shard's leader, and describe the store. Return None if it may not have been applied."""
    if not isinstance(await shard.submit(msgspec.msgpack.encode(request.command), shard.group.leadership.term), int):
        return None
    store, state = shard.store, shard.store.recovery
    in_doubt_count = store.prepared.count_before(state.first_index)
    return ReconcileOutcome(
        store.held_slots(), store.ownership.version, state.lost_slots, in_doubt_count, state.first_index
    )

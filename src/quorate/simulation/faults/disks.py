"""Injects disk faults into simulated nodes: slow, full or failing disks, power loss and file corruption."""

from __future__ import annotations

import math
from functools import partial
from random import Random

from quorate.simulation.faults.base import Fault, FaultContext, combine_undos
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.plan import Injection
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME
from quorate.storage.wal.format import Block, SegmentHeader, scan_block_headers
from quorate.storage.wal.segments import iter_blocks, read_file, read_segment_header, segment_path, segment_sequences

WAL_DIR, SNAPSHOT_DIR = "log", "snapshots"


class SlowDisk(Fault):
    """A simulator fault that makes disk syncs on the target nodes take up to `amount` seconds."""

    name = "slow-disk"
    description = "syncs take from milliseconds up to half a second"
    background_range = (0.001, 0.004)
    amount_range = (0.0, 100.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        max_sync_s = math.exp(random.uniform(math.log(0.002), math.log(0.5)))
        return [context.random_injection(random, self.name, (0.5, 6.0), context.random_victims(random), max_sync_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        world.record_fault(injection, f"up to {injection.amount * 1000:.0f} ms on {nodes}")
        return combine_undos([world.fault_state.slow_syncs(node, injection.amount) for node in nodes])


class PersistentSlowDisk(Fault):
    """A simulator fault that makes disk syncs slow until the end of the healing phase.

    A cluster whose only problem is slow disks must still elect a leader and make progress.
    """

    name = "persistent-slow-disk"
    description = "syncs take from a tenth of a second up to a second, even after all other faults have ended"
    amount_range = (0.0, 1.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        max_sync_s = math.exp(random.uniform(math.log(0.1), math.log(1.0)))
        target = random.choice(["all", "all", "majority", context.random_node(random)])
        return [Injection(self.name, context.begin_s, context.end_s - context.begin_s, target, max_sync_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        world.record_fault(injection, f"up to {injection.amount * 1000:.0f} ms on {nodes}, from now on")
        world.slow_disk_undos += [world.fault_state.slow_syncs(node, injection.amount) for node in nodes]
        return None


class FullDisk(Fault):
    """A simulator fault that leaves only `amount` bytes free on the disks of the target nodes."""

    name = "full-disk"
    description = "little or no disk space is left"
    amount_range = (0.0, 1e12)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        free_bytes = float(random.choice([0, 0, random.randrange(1 << 12), random.randrange(1 << 17)]))
        return [context.random_injection(random, self.name, (1.0, 6.0), context.random_victims(random), free_bytes)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        world.record_fault(injection, f"{injection.amount:.0f} bytes free on {nodes}")
        return combine_undos([world.fault_state.fill_disk(node, injection.amount) for node in nodes])


class FailingDisk(Fault):
    """A simulator fault that makes disk syncs on the target nodes fail with an I/O error."""

    name = "failing-disk"
    description = "syncs fail with I/O errors"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.05, 2.5), context.random_victims(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        world.record_fault(injection, str(nodes))
        return combine_undos([world.fault_state.fail_syncs(node) for node in nodes])


class PowerLossAfterDirChange(Fault):
    """A simulator fault that cuts the power of nodes shortly after a file is created, renamed or removed.

    These are the hard cases for recovery, but they are too rare among other disk operations to be hit at random.
    """

    name = "power-loss-after-dir-change"
    description = "machines lose power soon after a file is created, renamed or removed"
    amount_range = (0.0, 1_000_000.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        changes = float(random.randint(1, 6))
        return [context.random_injection(random, self.name, (0.5, 5.0), context.random_victims(random), changes)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Cut the power within a few operations after `amount` more directory changes."""
        random = world.random_for(injection)
        undos = []
        for node in world.target_nodes(injection):
            operations = random.choice([0, 0, 0, 1, 1, 2, 3, 5])
            on_power_loss = partial(world.record_fault, injection, f"node-{node}")
            undo = world.cut_power_after(node, operations, on_power_loss, dir_changes=int(injection.amount))
            if undo is not None:
                undos.append(undo)
        return combine_undos(undos)


class Corruption(Fault):
    """A simulator fault that flips bits in a stopped node's files, where this must be detected or tolerated.

    A node that detects the corruption quarantines its data directory and must be resynced. Until it votes again, the
    other nodes must form a quorum without it.
    """

    name = "corruption"
    description = (
        "bits flip in the files of a stopped node, but never on a majority at once or in the last write of a WAL"
    )
    amount_range = (1.0, 1_000.0)
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        flips = float(random.choice([1, 1, 1, 2, 8]))
        return [context.random_injection(random, self.name, (0.1, 3.0), context.random_victim(random), flips)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Crash the target, and flip `amount` bits in one of its files."""
        undos = []
        random = world.random_for(injection)
        for node in world.target_nodes(injection):
            if not world.operator.can_lose_data(node):
                continue
            undos.append(world.crash(node, power_loss=random.random() < 0.5))
            bits_by_path = corruptible_bits(world.cluster.disks[node])
            if not bits_by_path:
                continue
            path, bits = random.choice(sorted(bits_by_path.items()))
            flips = [random.randrange(bits) for _ in range(int(injection.amount))]
            for bit in flips:
                world.corrupt(node, path, bit)
            world.record_fault(injection, f"node-{node}: {path}, bits {flips}")
        return combine_undos(undos)


def corruptible_bits(disk: SimulatedDisk) -> dict[str, int]:
    """Return, for each file, the length in bits of the prefix in which corruption is detectable.

    `WriteAheadLog.open` or a snapshot restore detects it. In the last WAL segment, the prefix covers only the bytes
    that later blocks confirm as durable, because corruption after them looks like a torn write (see
    docs/internals/storage.md).
    """
    bits_by_path = {f"{SNAPSHOT_DIR}/{name}": 0 for name in disk.list(SNAPSHOT_DIR) if name.endswith(".snapshot")}
    if disk.exists(IDENTITY_FILE_NAME):
        bits_by_path[IDENTITY_FILE_NAME] = 0
    bits_by_path = {path: 8 * len(disk.read(path)) for path in bits_by_path}
    previous_end = 0
    for sequence in reversed(segment_sequences(disk, WAL_DIR)):
        path = segment_path(WAL_DIR, sequence)
        data = read_file(disk, path)
        confirmed_bytes = max([previous_end, *(durable for _, durable in scan_block_headers(data, sequence, 0))])
        if confirmed_bytes:
            bits_by_path[path] = 8 * confirmed_bytes
        header = read_segment_header(path, data, sequence)
        has_first_block = isinstance(header, SegmentHeader) and isinstance(next(iter_blocks(data, sequence)), Block)
        previous_end = header.previous_end if isinstance(header, SegmentHeader) and has_first_block else 0
    return bits_by_path

"""Helpers that copy a simulated disk as a crash would leave it, so that the test can keep using the original."""

from __future__ import annotations

import copy
from random import Random
from typing import TypeVar

from quorate.simulation.runtime.disk import SimulatedDisk

DiskT = TypeVar("DiskT", bound=SimulatedDisk)


def after_kill(disk: DiskT) -> DiskT:
    """Return a copy of `disk` as a new process sees it after the old one was killed. Unsynced data stays unsynced."""
    image = copy.deepcopy(disk)
    image.detach()
    return image


def after_power_loss(disk: DiskT, random: Random) -> DiskT:
    """Return a copy of `disk` after a power loss. All data that survived is durable."""
    image = copy.deepcopy(disk)
    image.lose_power(random)
    return image


class CrashPointDisk(SimulatedDisk):
    """A simulated disk that records the states that a crash could leave before each operation.

    After `start_recording`, each operation adds one image for a process kill and `power_losses` images for random power
    losses to `crash_images`.
    """

    def __init__(self, power_losses: int = 3, seed: int = 0) -> None:
        super().__init__(seed)
        self.crash_images: list[SimulatedDisk] = []
        self._power_losses = power_losses
        self._recording = False

    def start_recording(self) -> None:
        self._recording = True

    def record_crash_point(self) -> None:
        """Record the states that a crash at this moment could leave."""
        if self._recording:
            crash_images, self.crash_images, self._recording = self.crash_images, [], False
            crash_images.append(after_kill(self))
            crash_images.extend(
                after_power_loss(self, Random(f"{len(crash_images)}/{loss}")) for loss in range(self._power_losses)
            )
            self.crash_images, self._recording = crash_images, True

    def begin_operation(self, incarnation: int, duration_s: float = 0.0) -> None:
        self.record_crash_point()
        super().begin_operation(incarnation, duration_s)

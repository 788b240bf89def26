"""Injects loss, duplication and reordering of consensus messages at the receiving replica.

TCP delivers data completely and in order, so these faults cannot affect single messages on a connection. Replicas
guarantee to tolerate them nevertheless (see `replica.Receive`), and this module tests that guarantee. Other traffic
between nodes is not affected.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random


@dataclass(frozen=True, slots=True)
class MessageFaultRates:
    """The probabilities that the simulator drops, delays or duplicates a consensus message.

    Their sum is at most 1.
    """

    dropped: float = 0.0
    delayed: float = 0.0
    duplicated: float = 0.0
    """A duplicated message is delivered immediately, and again after a delay."""
    max_delay_s: float = 0.0
    """Upper bound of the random delay, in the machine's local time. Later messages can overtake a delayed one."""


@dataclass(frozen=True, slots=True)
class DeliveryDecision:
    """Whether the simulator delivers a consensus message immediately, after a delay, both or not at all."""

    immediate: bool
    delay_s: float | None


class MessageFaults:
    """Decides at random whether the simulator drops, delays or duplicates each consensus message.

    `rates` can be changed at any time to start or end a fault.
    """

    def __init__(self, random: Random) -> None:
        self.rates: MessageFaultRates | None = None
        """None if no fault is active. Then no random numbers are consumed, and callers can skip `decide`."""
        self.dropped = 0
        self.delayed = 0
        self.duplicated = 0
        self._random = random

    def decide(self) -> DeliveryDecision:
        rates = self.rates
        if rates is None:
            return DeliveryDecision(True, None)
        sample = self._random.random()
        if sample < rates.dropped:
            self.dropped += 1
            return DeliveryDecision(False, None)
        sample -= rates.dropped
        if sample < rates.delayed:
            self.delayed += 1
            return DeliveryDecision(False, self._random.uniform(0, rates.max_delay_s))
        sample -= rates.delayed
        if sample < rates.duplicated:
            self.duplicated += 1
            return DeliveryDecision(True, self._random.uniform(0, rates.max_delay_s))
        return DeliveryDecision(True, None)

"""One incarnation of a simulated host, with its CPU time, clocks and event loop."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from quorate.simulation.runtime.loop import SimulatedLoop
    from quorate.simulation.runtime.scheduler import Simulation
    from quorate.simulation.runtime.sockets import SimulatedTransport

EPOCH_MS: Final = 1_800_000_000_000
"""Unix time at true time 0, in milliseconds."""
CLOCK_READ_COST_S: Final = 5e-6
"""Cost of reading the precise clock, so that code which polls it within one iteration sees it advance."""


class MachineLost(BaseException):
    """Raised by a simulated operation during which the machine died, or which never returns.

    It is not an `Exception`, so that a node's code does not treat it as an error that it can handle. Nothing that the
    code does while unwinding reaches the disk or the network.
    """


class Machine:
    """A simulated host from boot until it is killed. A restart creates a new `Machine`.

    Times are in seconds. "True" time is the simulation's time, and "local" time is the time on this machine's clock.
    """

    def __init__(
        self, simulation: Simulation, host: str, name: str, build_loop: Callable[[Machine], SimulatedLoop]
    ) -> None:
        self.simulation = simulation
        self.host = host
        self.name = name
        self.alive = True
        self.transports: dict[SimulatedTransport, None] = {}
        self.next_port = 40_000
        self.spent_s = 0.0
        """Time that the current iteration has spent so far, including blocking operations."""
        self.busy_until_s = 0.0
        self.is_blocked_forever = False
        self.paused_until_s = 0.0
        self.wall_offset_ms = 0
        self.release: tuple[str, ...] = ()
        """The release of the user's code that a node runs. See `harness.release_operator`."""
        self.on_death: Callable[[], None] | None = None
        """Called when the machine loses power through `die`, before anything else happens."""
        self.restart: Callable[[], object] | None = None
        """Boots a client's host again after it was killed. If None, the client cannot restart and must not be
        killed.
        """
        self._clock_rate = 1.0
        self._true_base_s = simulation.now_s
        # Give each machine a different uptime.
        self._local_base_s = simulation.random.uniform(0.0, 1000.0)
        self.loop = build_loop(self)

    # --- clocks ------------------------------------------------------------------------------

    def true_s(self) -> float:
        """Return the true time, including the time spent in the current iteration."""
        return self.simulation.now_s + self.spent_s

    def local_s(self) -> float:
        """Return the time on the monotonic clock, which runs at this machine's rate."""
        return self._local_base_s + (self.simulation.now_s + self.spent_s - self._true_base_s) * self._clock_rate

    def to_true_s(self, local_s: float) -> float:
        """Return the true time at which the monotonic clock will reach `local_s` at its current rate."""
        return self._true_base_s + (local_s - self._local_base_s) / self._clock_rate

    def clock(self) -> float:
        """Read the monotonic clock to measure durations within an iteration (`Environment.clock`)."""
        self.spent_s += CLOCK_READ_COST_S
        return self.local_s()

    def wall_ms(self) -> int:
        """Return the Unix time according to this machine's wall clock."""
        return EPOCH_MS + self.wall_offset_ms + int(self.local_s() * 1000)

    def set_clock_rate(self, rate: float) -> None:
        """Make the clocks run `rate` times as fast as true time from now on."""
        self._local_base_s, self._true_base_s = self.local_s(), self.true_s()
        self._clock_rate = rate
        self.loop.schedule_iteration()

    # --- CPU -------------------------------------------------------------------------------------------

    def spend(self, duration_s: float) -> None:
        """Block the running code for `duration_s` of virtual time."""
        self.spent_s += duration_s

    def block_forever(self) -> None:
        """Never return from the current operation. The kernel continues to receive data, until the machine is killed.

        This raises `MachineLost`. The machine counts as dead until its event loop has unwound the stack.
        """
        self.is_blocked_forever, self.alive = True, False
        raise MachineLost(self.host)

    def pause(self) -> None:
        """Pause the process as SIGSTOP does. The kernel continues to receive data."""
        self.paused_until_s = math.inf

    def resume(self) -> None:
        self.paused_until_s = self.simulation.now_s
        self.loop.schedule_iteration()

    def die(self) -> None:
        """Cut the power in the middle of the current operation, and raise `MachineLost`."""
        if self.alive:
            self.simulation.kill(self.host, power_loss=True)
            if self.on_death is not None:
                self.on_death()
        raise MachineLost(self.host)

"""Runs `quorate up` on free ports, as a user would."""

from __future__ import annotations

import signal
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final

from quorate.net.port_reservation import PortReservation
from tests.support.e2e.cluster import PROTOCOL, Process

NODES = 3
UP_LISTENERS: Final = ("zookeeper", "etcd", "peer", "admin", "consul", "dns")
UP_PORTS: Final = MappingProxyType({f"{name}-port": name for name in UP_LISTENERS})


class UpCommand(Process):
    """A `quorate up` process that runs three nodes in a test directory and logs the output of its last start."""

    def __init__(
        self,
        directory: Path,
        command: Sequence[str] = ("up",),
        port_options: Mapping[str, str] = UP_PORTS,
    ) -> None:
        """Choose free ports. `port_options` maps each command-line option to the listener whose port it sets."""
        super().__init__(directory / "up.txt")
        self.data = directory / "data"
        self._command = command
        self._port_options = port_options
        reservation = PortReservation()
        weakref.finalize(self, reservation.release)  # Tests restart the command on the same ports.
        first = reservation.take_block(NODES * len(port_options))
        self.ports = {name: first + NODES * index for index, name in enumerate(port_options.values())}
        """The ports of node 0. Node i listens on port + i."""

    def start(self, *arguments: str) -> None:
        options = [
            text
            for option, listener in self._port_options.items()
            for text in (f"--{option}", str(self.ports[listener]))
        ]
        options += ["--protocol", PROTOCOL] if PROTOCOL is not None and self._command == ("up",) else []
        command = [sys.executable, "-m", "quorate", *self._command, "--data", str(self.data), *options, *arguments]
        self.log_path.touch(0o600)  # The login link is not printed to a file that other users can read.
        self.log_path.write_bytes(b"")
        self.spawn(command)

    def wait_until_ready(self) -> str:
        """Wait until the command has printed its usage hints, and return all of its output."""
        self.wait_for_log("Ctrl-C")
        return self.log_text()

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the process to stop if it is running, and return its exit code."""
        return super().stop(number) if self.is_running() else self.exit_code()

"""Runs `quorate up` on free ports, as a user would."""

from __future__ import annotations

import signal
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final

from quorate.net.port_reservation import PortReservation
from tests.support.e2e.cluster import PROTOCOL, READY_TIMEOUT_S, eventually

NODES = 3
UP_LISTENERS: Final = ("zookeeper", "etcd", "peer", "admin", "consul", "dns")
UP_PORTS: Final = MappingProxyType({f"{name}-port": name for name in UP_LISTENERS})


class UpCommand:
    """A `quorate up` process that runs three nodes in a test directory and writes its output to a file."""

    def __init__(
        self,
        directory: Path,
        command: Sequence[str] = ("up",),
        port_options: Mapping[str, str] = UP_PORTS,
    ) -> None:
        """Choose free ports. `port_options` maps each command-line option to the listener whose port it sets."""
        self.data = directory / "data"
        self._command = command
        self._port_options = port_options
        reservation = PortReservation()
        weakref.finalize(self, reservation.release)  # Tests restart the command on the same ports.
        first = reservation.take_block(NODES * len(port_options))
        self.ports = {name: first + NODES * index for index, name in enumerate(port_options.values())}
        """The ports of node 0. Node i listens on port + i."""
        self._output_path = directory / "up.txt"
        self._process: subprocess.Popen[str] | None = None

    def start(self, *arguments: str) -> None:
        options = [
            text
            for option, listener in self._port_options.items()
            for text in (f"--{option}", str(self.ports[listener]))
        ]
        options += ["--protocol", PROTOCOL] if PROTOCOL is not None and self._command == ("up",) else []
        command = [sys.executable, "-m", "quorate", *self._command, "--data", str(self.data), *options, *arguments]
        self._output_path.touch(0o600)  # The login link is not printed to a file that other users can read.
        with self._output_path.open("w") as file:
            self._process = subprocess.Popen(command, stdout=file, stderr=file, text=True)

    def output(self) -> str:
        """Return the output since the last start."""
        return self._output_path.read_text()

    def wait_until_ready(self) -> str:
        """Wait until the command has printed its usage hints, and return all of its output."""
        return eventually(
            lambda: output if "Ctrl-C" in (output := self.output()) else None, "up has printed its usage hints"
        )

    def exit_code(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self._process is not None
        return self._process.wait(READY_TIMEOUT_S)

    def send(self, number: signal.Signals) -> None:
        """Send a signal without waiting for the process to exit."""
        assert self._process is not None
        self._process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the process to stop if it is running, and return its exit code."""
        assert self._process is not None
        if self._process.poll() is None:
            self._process.send_signal(number)
        return self.exit_code()

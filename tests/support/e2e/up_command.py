"""`quorate up` as its users run it, on free ports."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final

from tests.support.e2e.cluster import PROTOCOL, READY_S, PortReservation, eventually

NODES = 3
UP_PORTS: Final = MappingProxyType({f"{name}-port": name for name in ("zookeeper", "etcd", "peer", "admin")})


class UpCommand:
    """A cluster of three nodes in a folder of the test's; its output goes to a file."""

    def __init__(
        self,
        folder: Path,
        command: Sequence[str] = ("up",),
        port_options: Mapping[str, str] = UP_PORTS,
    ) -> None:
        """`port_options`: option -> whose port it sets."""
        self.data = folder / "data"
        self._command = command
        self._port_options = port_options
        first = block_of_ports(NODES * len(port_options))
        self.ports = {name: first + NODES * place for place, name in enumerate(port_options.values())}
        """Of node 0; node i listens on port + i."""
        self._output = folder / "up.txt"
        self._process: subprocess.Popen[str] | None = None

    def start(self, *arguments: str) -> None:
        options = [text for option, of in self._port_options.items() for text in (f"--{option}", str(self.ports[of]))]
        options += ["--protocol", PROTOCOL] if PROTOCOL is not None and self._command == ("up",) else []
        command = [sys.executable, "-m", "quorate", *self._command, "--data", str(self.data), *options, *arguments]
        self._output.touch(0o600)  # what others can read gets no link that logs in
        with self._output.open("w") as file:
            self._process = subprocess.Popen(command, stdout=file, stderr=file, text=True)

    def said(self) -> str:
        """Since it was started last."""
        return self._output.read_text()

    def what_to_try(self) -> str:
        """Wait until it has explained that; returns all that it said."""
        return eventually(lambda: said if "Ctrl-C" in (said := self.said()) else None, "up explains what to try")

    def exit_code(self) -> int:
        """Wait for its end."""
        assert self._process is not None
        return self._process.wait(READY_S)

    def send(self, number: signal.Signals) -> None:
        """Send a signal without waiting for the process to exit."""
        assert self._process is not None
        self._process.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Ask it to stop, if it runs; returns its exit code."""
        assert self._process is not None
        if self._process.poll() is None:
            self._process.send_signal(number)
        return self.exit_code()


def block_of_ports(count: int, distances: Sequence[int] = (0,)) -> int:
    """The first of `count` free ports in a row; so are those that lie so far behind them."""
    reservation = PortReservation()
    ports = reservation.take(40)
    reservation.release()
    for port in ports:
        if all(is_free(port + distance + i) for distance in distances for i in range(count)):
            return port
    raise AssertionError(f"no {count} free ports in a row near any of {ports}")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True

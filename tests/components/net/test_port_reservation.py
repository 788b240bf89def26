"""Tests port reservations with the binding rules of this system, and with those of macOS."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from quorate.net import port_reservation
from quorate.net.port_reservation import HOST, PortReservation, loopback_ports


@pytest.fixture(autouse=True, params=["native", "macos"])
def binding_rules(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS, SO_REUSEADDR does not let a second socket bind the same address and port."""
    original = socket.socket.setsockopt

    def setsockopt(self: socket.socket, level: int, option: int, value: Any) -> None:
        if (level, option) != (socket.SOL_SOCKET, socket.SO_REUSEADDR) or not self.getsockname()[1]:
            original(self, level, option, value)

    if request.param == "macos":
        monkeypatch.setattr(socket.socket, "setsockopt", setsockopt)


def test_port_stays_reserved_while_its_server_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    with loopback_ports(1) as (port,):
        monkeypatch.setattr("random.SystemRandom.randrange", lambda *_: port)
        monkeypatch.setattr(port_reservation, "MAX_ATTEMPTS", 2)
        for _ in range(2):
            with pytest.raises(OSError, match="too few ports"):
                PortReservation().take(1)
            with socket.create_server((HOST, port)), socket.socket(type=socket.SOCK_DGRAM) as udp:
                udp.bind((HOST, port))
    assert PortReservation().take(1) == [port]


def test_block_reserves_the_ports_at_every_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    reservation = PortReservation()
    first = reservation.take_block(2, (0, 1000, 1000))
    ports = [first, first + 1, first + 1000, first + 1001]
    monkeypatch.setattr("random.SystemRandom.randrange", lambda *_: ports.pop())
    monkeypatch.setattr(port_reservation, "MAX_ATTEMPTS", len(ports))
    with pytest.raises(OSError, match="too few ports"):
        PortReservation().take(1)
    reservation.release()

"""Tests for the simulated network: delay, loss, cuts, resets, and how a crash appears to the peer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from quorate.simulation.runtime.network import DEFAULT_DELAY_S, RETRANSMISSION_TIMEOUT_S
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.sockets import MAX_PROBE_DELAY_S, SOCKET_BUFFER_BYTES
from tests.support.event_loops import Recorder

SERVER, CLIENT, OTHER = "10.0.0.1", "10.0.1.1", "10.0.1.2"
PORT = 2181


@dataclass(slots=True)
class Connection:
    """Both ends of a connection from `CLIENT` to `SERVER`."""

    simulation: Simulation
    client: Recorder
    server: Recorder

    def write_to_server(self, data: bytes) -> None:
        self.client.transport.write(data)

    def advance(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)


def listen(simulation: Simulation, accept: Callable[[], asyncio.BaseProtocol] = Recorder, port: int = PORT) -> None:
    async def main() -> None:
        await asyncio.get_running_loop().create_server(accept, SERVER, port)

    simulation.run(simulation.machines[SERVER], main())


def connect(simulation: Simulation, host: str = CLIENT, port: int = PORT) -> Recorder:
    async def main() -> Recorder:
        _, protocol = await asyncio.get_running_loop().create_connection(Recorder, SERVER, port)
        return protocol

    return simulation.run(simulation.machines[host], main())


def connected(simulation: Simulation | None = None) -> Connection:
    simulation = simulation or Simulation(1)
    accepted = list[Recorder]()

    def accept() -> Recorder:
        accepted.append(Recorder())
        return accepted[-1]

    simulation.boot(SERVER)
    simulation.boot(CLIENT)
    listen(simulation, accept)
    client = connect(simulation)
    simulation.run_until(simulation.now_s + 0.01)
    return Connection(simulation, client, accepted[0])


# --- bytes -----------------------------------------------------------------------------------


def test_chunks_are_delayed_and_stay_in_order() -> None:
    connection = connected()
    connection.simulation.network.link(CLIENT, SERVER).delay_factor = 1000.0
    for number in range(10):
        connection.write_to_server(b"%d" % number)
    connection.advance(1000 * DEFAULT_DELAY_S[0] - 0.001)
    assert connection.server.received == b""
    connection.advance(1000 * (DEFAULT_DELAY_S[1] - DEFAULT_DELAY_S[0]) + 0.002)
    assert connection.server.received == b"0123456789"


def test_delay_applies_to_one_direction() -> None:
    connection = connected()
    connection.simulation.network.link(CLIENT, SERVER).delay_factor = 1000.0
    connection.server.transport.write(b"fast")
    connection.write_to_server(b"slow")
    connection.advance(0.01)
    assert (connection.client.received, connection.server.received) == (b"fast", b"")


def test_lost_packet_is_retransmitted_and_blocks_later_data() -> None:
    connection = connected()
    network = connection.simulation.network
    network.link(CLIENT, SERVER).loss = 0.99999
    connection.write_to_server(b"lost ")
    network.link(CLIENT, SERVER).loss = 0.0
    connection.write_to_server(b"not lost")
    connection.advance(RETRANSMISSION_TIMEOUT_S)
    assert connection.server.received == b"", "the second write must wait for the first"
    connection.advance(64 * RETRANSMISSION_TIMEOUT_S)
    assert connection.server.received == b"lost not lost"


def test_delays_grow_with_the_number_of_losses() -> None:
    network = Simulation(1).network
    network.link(CLIENT, SERVER).loss = 0.5
    delays_s = [network.sample_delay_s(CLIENT, SERVER) for _ in range(1000)]
    backoff_factors = [round((delay_s - DEFAULT_DELAY_S[0]) / RETRANSMISSION_TIMEOUT_S) for delay_s in delays_s]
    assert set(backoff_factors) == {0, 1, 3, 7, 15, 31, 63}
    assert 400 < backoff_factors.count(0) < 600 and 150 < backoff_factors.count(1) < 350
    assert max(network.sample_delay_s(SERVER, CLIENT) for _ in range(100)) <= DEFAULT_DELAY_S[1]


@pytest.mark.parametrize("partial_read_rate", [0.0, 0.5])
def test_partial_reads_deliver_all_data(partial_read_rate: float) -> None:
    reads = list[bytes]()

    class ReadRecorder(asyncio.Protocol):
        """Records the data of each read."""

        def data_received(self, data: bytes) -> None:
            reads.append(data)

    simulation = Simulation(1)
    simulation.network.partial_read_rate = partial_read_rate
    simulation.boot(SERVER)
    simulation.boot(CLIENT)
    listen(simulation, ReadRecorder)
    client = connect(simulation)
    random = Random(1)
    sent = [random.randbytes(random.randrange(1, 100)) for _ in range(200)]
    for data in sent:
        client.transport.write(data)
        simulation.run_until(simulation.now_s + 0.01)
    assert b"".join(reads) == b"".join(sent)
    assert (len(reads) > 250) if partial_read_rate else (reads == sent)


def test_unread_writes_are_coalesced() -> None:
    connection = connected()
    reads = list[int]()
    received = connection.server.data_received

    def count(data: bytes) -> None:
        reads.append(len(data))
        received(data)

    connection.server.data_received = count  # type: ignore[method-assign]
    connection.simulation.machines[SERVER].pause()
    for _ in range(3):
        connection.write_to_server(b"abc")
        connection.advance(0.01)
    connection.simulation.machines[SERVER].resume()
    connection.advance(0.01)
    assert reads == [9]


def test_paused_machine_buffers_data_then_applies_backpressure() -> None:
    connection = connected()
    connection.simulation.machines[SERVER].pause()
    for _ in range(10):
        connection.write_to_server(bytes(20_000))
    connection.advance(1)
    assert connection.client.events == ["made", "pause"]
    assert connection.client.transport.get_write_buffer_size() == 200_000 - SOCKET_BUFFER_BYTES
    connection.simulation.machines[SERVER].resume()
    connection.advance(1)
    assert connection.client.events == ["made", "pause", "resume"]
    assert len(connection.server.received) == 200_000


# --- connecting ------------------------------------------------------------------------------


def test_bind_and_connect_errors() -> None:
    simulation = Simulation()
    server, client = simulation.boot(SERVER), simulation.boot(CLIENT)

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        await loop.create_server(Recorder, "0.0.0.0", PORT)
        with pytest.raises(OSError, match="in use"):
            await loop.create_server(Recorder, SERVER, PORT)
        with pytest.raises(OSError, match="not an address"):
            await loop.create_server(Recorder, CLIENT, PORT)

    async def attempt() -> None:
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(CLIENT, PORT)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(SERVER, PORT + 1)
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("localhost", PORT)

    simulation.run(server, serve())
    simulation.run(client, attempt())


def test_connect_waits_for_powered_off_host_until_timeout() -> None:
    simulation = Simulation()
    client = simulation.boot(CLIENT)
    outcomes = list[object]()

    async def attempt() -> None:
        try:
            outcomes.append(await asyncio.get_running_loop().create_connection(Recorder, SERVER, PORT))
        except OSError as error:
            outcomes.append(type(error))

    simulation.start(client, attempt())
    simulation.run_until(20)
    assert outcomes == []
    simulation.boot(SERVER)
    listen(simulation)
    simulation.run_until(25)
    assert len(outcomes) == 1 and isinstance(outcomes[0], tuple)
    simulation.kill(SERVER)
    simulation.start(client, attempt())
    simulation.run_until(26)
    assert outcomes[1] is ConnectionRefusedError, "the kernel of a killed process still responds"
    simulation.power_off(SERVER)
    simulation.start(client, attempt())
    simulation.run_until(100)
    assert outcomes[2] is TimeoutError


@pytest.mark.parametrize(("source", "target"), [(CLIENT, SERVER), (SERVER, CLIENT)])
def test_connect_waits_while_either_direction_is_cut(source: str, target: str) -> None:
    simulation = Simulation()
    simulation.boot(SERVER)
    client = simulation.boot(CLIENT)
    listen(simulation)
    simulation.network.cut(source, target)
    connecting = simulation.start(client, asyncio.open_connection(SERVER, PORT))
    simulation.run_until(10)
    assert not connecting.done()
    simulation.network.heal(source, target)
    simulation.run_until(12)
    assert connecting.done() and connecting.exception() is None


# --- cuts ------------------------------------------------------------------------------------


def test_cut_blocks_one_direction_until_healed() -> None:
    connection = connected()
    network = connection.simulation.network
    network.cut(CLIENT, SERVER)
    assert not network.is_open(CLIENT, SERVER) and network.is_open(SERVER, CLIENT)
    connection.write_to_server(b"held, ")
    connection.write_to_server(b"in order")
    connection.server.transport.write(b"not held")
    connection.advance(60)
    assert (connection.client.received, connection.server.received) == (b"not held", b"")
    network.heal(CLIENT, SERVER)
    connection.write_to_server(b", and later")
    connection.advance(0.01)
    assert connection.server.received == b"held, in order, and later"
    assert connection.client.events[-1] == b"not held", "the connection must stay open"


def test_cut_also_blocks_data_in_flight() -> None:
    connection = connected()
    connection.write_to_server(b"on its way")
    connection.simulation.network.cut(CLIENT, SERVER)
    connection.advance(10)
    assert connection.server.received == b""
    connection.simulation.network.heal(CLIENT, SERVER)
    connection.advance(0.01)
    assert connection.server.received == b"on its way"


def test_overlapping_cuts_must_all_be_healed() -> None:
    connection = connected()
    network = connection.simulation.network
    network.cut(CLIENT, SERVER)
    network.cut(CLIENT, SERVER)
    connection.write_to_server(b"held")
    network.heal(CLIENT, SERVER)
    connection.advance(1)
    assert connection.server.received == b""
    network.heal(CLIENT, SERVER)
    connection.advance(1)
    assert connection.server.received == b"held"


def test_cut_does_not_affect_other_hosts() -> None:
    connection = connected()
    connection.simulation.boot(OTHER)
    connection.simulation.network.cut(CLIENT, SERVER)
    connection.simulation.network.cut(SERVER, CLIENT)
    other = connect(connection.simulation, OTHER)
    assert other.events == ["made"]


def test_cut_delays_eof() -> None:
    connection = connected()
    connection.simulation.network.cut(CLIENT, SERVER)
    connection.write_to_server(b"last words")
    connection.client.transport.close()
    connection.advance(60)
    assert connection.server.events == ["made"]
    connection.simulation.network.heal(CLIENT, SERVER)
    connection.advance(0.1)
    assert connection.server.events == ["made", b"last words", "eof", ("lost", None)]


# --- resets ----------------------------------------------------------------------------------


def test_reset_closes_all_connections_between_two_hosts() -> None:
    connection = connected()
    second = connect(connection.simulation)
    connection.simulation.boot(OTHER)
    other = connect(connection.simulation, OTHER)
    network = connection.simulation.network
    connection.write_to_server(b"under way")
    assert network.reset(CLIENT, SERVER) == 2
    connection.advance(0.1)
    assert connection.client.events == ["made", ("lost", ConnectionResetError)]
    assert connection.server.events == ["made", ("lost", ConnectionResetError)], "data in flight must be lost"
    assert second.events == ["made", ("lost", ConnectionResetError)]
    assert other.events == ["made"]
    assert network.connections_reset == 2
    assert network.reset(CLIENT, SERVER) == network.reset("10.0.9.9", SERVER) == 0


def test_data_sent_to_closed_peer_causes_reset() -> None:
    connection = connected()
    connection.server.stays_half_open = True
    connection.client.transport.close()
    connection.advance(1)
    assert connection.server.events == ["made", "eof"]
    connection.server.transport.write(b"too late")
    connection.advance(1)
    assert connection.server.events[-1] == ("lost", ConnectionResetError)
    assert connection.client.events == ["made", ("lost", None)]


def test_data_in_flight_to_closing_peer_causes_reset() -> None:
    connection = connected()
    connection.client.stays_half_open = True
    connection.write_to_server(b"crossing")
    connection.server.transport.write(b"good-bye")
    connection.server.transport.close()
    connection.advance(1)
    assert connection.server.events == ["made", ("lost", None)]
    assert connection.client.events == ["made", b"good-bye", "eof", ("lost", ConnectionResetError)]


def test_abort_resets_peer_and_drops_data_in_flight() -> None:
    connection = connected()
    connection.write_to_server(b"under way")
    connection.client.transport.abort()
    connection.advance(1)
    assert connection.client.events == ["made", ("lost", None)]
    assert connection.server.events == ["made", ("lost", ConnectionResetError)]


# --- crashes as seen by the peer -----------------------------------------------------------------------


def test_killed_process_delivers_sent_data_then_resets() -> None:
    connection = connected()
    dead_transport: Any = connection.server.transport
    dead_transport.write(b"last words")
    connection.simulation.kill(SERVER)
    dead_transport.write(b" of a ghost")
    dead_transport.abort()
    connection.advance(1)
    assert connection.client.events == ["made", b"last words", ("lost", ConnectionResetError)]
    assert connection.server.events == ["made"]
    connection.client.transport.write(b"ignored")
    machine = connection.simulation.boot(SERVER)
    assert machine.transports == {}


def test_killed_process_loses_data_not_yet_in_kernel_buffer() -> None:
    connection = connected()
    connection.client.transport.pause_reading()
    for number in range(10):
        connection.server.transport.write(bytes([number]) * 20_000)
    connection.simulation.kill(SERVER)
    connection.client.transport.resume_reading()
    connection.advance(1)
    assert len(connection.client.received) == 60_000
    assert connection.client.events[-1] == ("lost", ConnectionResetError)


def test_listeners_do_not_survive_restart() -> None:
    connection = connected()
    connection.simulation.kill(SERVER)
    connection.simulation.boot(SERVER)
    with pytest.raises(ConnectionRefusedError):
        connect(connection.simulation)
    listen(connection.simulation)
    assert connect(connection.simulation).events == ["made"]


def test_writer_with_paused_reading_detects_reset() -> None:
    connection = connected()
    connection.client.transport.pause_reading()
    connection.simulation.kill(SERVER)
    connection.advance(1)
    assert connection.client.events == ["made"]
    connection.write_to_server(b"anyone?")
    connection.advance(1)
    assert connection.client.events == ["made", ("lost", ConnectionResetError)]


def test_power_loss_is_undetected_until_data_reaches_rebooted_host() -> None:
    connection = connected()
    connection.server.transport.write(b"last words")
    connection.simulation.kill(SERVER, power_loss=True)
    connection.advance(600)
    assert connection.client.events == ["made", b"last words"]
    connection.simulation.boot(SERVER)
    connection.advance(600)
    assert connection.client.events == ["made", b"last words"], "no data has been sent to the host yet"
    connection.write_to_server(b"anyone?")
    connection.advance(MAX_PROBE_DELAY_S + 0.01)
    assert connection.client.events == ["made", b"last words", ("lost", ConnectionResetError)]


def test_data_sent_to_powered_off_host_causes_reset_after_reboot() -> None:
    connection = connected()
    connection.simulation.kill(SERVER, power_loss=True)
    connection.write_to_server(b"anyone?")
    connection.advance(600)
    assert connection.client.events == ["made"]
    connection.simulation.boot(SERVER)
    connection.advance(MAX_PROBE_DELAY_S + 0.01)
    assert connection.client.events == ["made", ("lost", ConnectionResetError)]


def test_power_loss_after_kill_has_no_further_effect() -> None:
    connection = connected()
    connection.simulation.kill(SERVER)
    connection.advance(1)
    connection.simulation.boot(SERVER)
    connection.simulation.kill(SERVER, power_loss=True)
    connection.advance(1)
    assert connection.client.events == ["made", ("lost", ConnectionResetError)]


def test_reset_from_killed_process_waits_for_link_to_heal() -> None:
    connection = connected()
    connection.simulation.network.cut(SERVER, CLIENT)
    connection.simulation.kill(SERVER)
    connection.advance(60)
    assert connection.client.events == ["made"]
    connection.simulation.network.heal(SERVER, CLIENT)
    connection.advance(1)
    assert connection.client.events == ["made", ("lost", ConnectionResetError)]


def test_hosts_reconnect_after_both_lose_power() -> None:
    connection = connected()
    for host in (SERVER, CLIENT):
        connection.simulation.kill(host, power_loss=True)
    for host in (CLIENT, SERVER):
        connection.simulation.boot(host)
    listen(connection.simulation)
    connection.advance(5)
    reconnected = connect(connection.simulation)
    connection.advance(5)
    assert reconnected.events == ["made"]
    assert connection.client.events == connection.server.events == ["made"]

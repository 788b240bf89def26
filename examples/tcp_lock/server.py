r"""One node of the example lock service, which serves replicated locks over a line-based TCP protocol.

    python -m examples.tcp_lock.server --node 0        # and nodes 1 and 2, in other terminals
    printf 'LOCK printer\n' | nc 127.0.0.1 7200        # or run nc interactively

    Request        Response
    LOCK name      QUEUED name n      n clients are ahead; sent again whenever n changes
                   GRANTED name token
    UNLOCK name    RELEASED name      also cancels a waiting request
    LEADER         LEADER node        or - if the leader is unknown
    (none)         LOST name          the session has ended and the lock is lost
    (any)          ERROR reason       the request failed; after `ERROR closing: reason` the connection closes

Each connection is a session, and its locks are released when it closes. A node renews the leases of its connections for
as long as it runs. If the node dies, their locks are released when the leases expire.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import signal
import socket
import sys
import uuid
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from examples.tcp_lock.locks import Locks, NoSessionError

import quorate

MAX_LINE_BYTES = 300
MAX_WRITE_BUFFER_BYTES = 1 << 16
SHUTDOWN_TIMEOUT_S = 1.0
PEER_PORT, CLIENT_PORT = 7100, 7200
"""The default ports of node 0. Node N adds N to each."""
LEASE_S = 5.0


def enable_keepalive(writer: asyncio.StreamWriter, lease_s: float) -> None:
    """Enable TCP keepalive, so that the kernel closes the connection if the remote machine disappears silently."""
    connection = writer.get_extra_info("socket")
    seconds = max(1, int(lease_s))
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds)
    if sys.platform == "darwin":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE, seconds)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 2)
    else:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3000 * seconds)


class LockServer:
    """Accepts client connections and connects them to the local replica of the `Locks` state machine."""

    def __init__(self, locks: quorate.AsyncReplicated[Locks], lease_ms: int) -> None:
        self.locks = locks
        self.lease_ms = lease_ms
        self.connections: dict[str, Connection] = {}
        """Connections by session ID."""
        self.handlers: dict[asyncio.Task[None], Connection] = {}

    async def serve(self, host: str, port: int) -> None:
        """Serve clients until the node stops.

        Raise the node's error if it failed, or `OSError` if the port is in use.
        """
        server = await asyncio.start_server(self.on_connection, host, port, limit=MAX_LINE_BYTES)
        tasks = [
            start_task(coroutine)
            for coroutine in (
                self.locks.wait_stopped(),
                self.notify_clients(),
                self.renew_leases(),
                self.expire_sessions(),
            )
        ]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        server.close()
        await self.disconnect_all()
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception) and not isinstance(result, quorate.NodeStopped):
                raise result
        await self.locks.wait_stopped()

    async def shutdown(self) -> None:
        """Disconnect all clients, which releases their locks immediately, and stop the node."""
        await self.disconnect_all(SHUTDOWN_TIMEOUT_S)
        await self.locks.stop()

    async def disconnect_all(self, timeout_s: float | None = None) -> None:
        for connection in self.handlers.values():
            connection.close("this node is shutting down")
        if self.handlers:
            await asyncio.wait(self.handlers, timeout=timeout_s)

    async def on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        enable_keepalive(writer, self.lease_ms / 1000)
        connection = Connection(self, reader, writer)
        task: asyncio.Task[None] = start_task(self.handle(connection))
        self.handlers[task] = connection
        task.add_done_callback(self.handlers.pop)
        await task

    async def handle(self, connection: Connection) -> None:
        try:
            await connection.serve()
        except OSError, quorate.NodeStopped:
            pass  # The session is closed below, or its lease expires.
        finally:
            connection.writer.close()
            if connection.session is not None:
                await self.submit_with_retry(Locks.close, connection.session)
                del self.connections[connection.session]

    async def submit_with_retry(self, command: Any, *args: Any) -> None:
        """Submit an idempotent command, and retry until it succeeds or the node stops."""
        while True:
            try:
                await self.locks.submit(command, *args)
            except quorate.Refused, quorate.OutcomeUnknown:
                await asyncio.sleep(0.1)
            except quorate.NodeStopped:
                return  # The lease will expire.
            else:
                return

    # --- Background tasks ----------------------------------------------------------------------

    async def notify_clients(self) -> None:
        """Send clients their new queue positions after every state change."""
        async for _ in self.locks.changes():
            names = {name for connection in self.connections.values() for name in connection.positions}
            if not names:
                continue
            # The read is linearizable, so that a lagging node never reports a grant that has already ended.
            while (queues := await self.query_queues(sorted(names))) is None:  # noqa: ASYNC110 - polls other nodes
                await asyncio.sleep(0.1)
            for name, (queue, token) in queues.items():
                for position, session in enumerate(queue):
                    if (connection := self.connections.get(session)) is not None:
                        connection.notify_position(name, position, token)

    async def query_queues(self, names: list[str]) -> dict[str, tuple[list[str], int]] | None:
        """Return the queues of the given locks, or None if a linearizable read is currently impossible."""
        try:
            return await self.locks.query(Locks.get_queues, names)
        except quorate.Refused:
            return None

    async def renew_leases(self) -> None:
        """Periodically renew the leases of all connected clients."""
        while True:
            await asyncio.sleep(self.lease_ms / 3000)
            alive = [session for session, connection in self.connections.items() if connection.has_session]
            if alive:
                try:
                    expired = await self.locks.submit(Locks.renew, alive, self.lease_ms)
                except quorate.Refused, quorate.OutcomeUnknown:
                    continue
                for session in expired:
                    if (connection := self.connections.get(session)) is not None and connection.has_session:
                        connection.close("the lease has expired")

    async def expire_sessions(self) -> None:
        """Close expired sessions while this node leads. A new leader first waits a full lease, so nodes can renew."""
        leader_for_s = 0.0
        while True:
            await asyncio.sleep(self.lease_ms / 4000)
            leader_for_s = leader_for_s + self.lease_ms / 4000 if self.locks.is_leader else 0.0
            if leader_for_s * 1000 > self.lease_ms:
                try:
                    await self.locks.submit(Locks.expire)
                except quorate.Refused, quorate.OutcomeUnknown:
                    continue


class Connection:
    """One client connection: parses its commands and tracks its session and lock requests."""

    def __init__(self, server: LockServer, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.server = server
        self.reader = reader
        self.writer = writer
        self.session: str | None = None
        """The session ID, or None until the client first requests a lock."""
        self.has_session = False
        """Whether the session exists in the replicated state, as far as this node knows."""
        self.positions: dict[str, int | None] = {}
        """For each requested lock, the queue position last sent to the client."""

    async def serve(self) -> None:
        """Handle commands until the client disconnects or the server closes the connection."""
        while not self.writer.is_closing():
            try:
                line = await self.reader.readuntil(b"\n")
            except asyncio.IncompleteReadError:
                return
            except asyncio.LimitOverrunError:
                return self.close(f"line is longer than {MAX_LINE_BYTES} bytes")
            if not line.isascii():
                self.send_line("ERROR expected ASCII")
                continue
            try:
                await self.handle_command(line.decode("ascii").split())
            except NoSessionError:
                return self.close("the lease has expired")
            except quorate.CommandError as error:
                self.send_line(f"ERROR {type(error).__name__} {error}")
            except quorate.Refused as error:
                self.send_line(f"ERROR try again: {error}")
            except quorate.OutcomeUnknown as error:
                # Ending the session undoes the command if it was applied.
                return self.close(str(error))

    async def handle_command(self, words: list[str]) -> None:
        locks = self.server.locks
        match words:
            case ["LOCK", name]:
                if self.session is None:
                    self.session = uuid.uuid4().hex
                    self.server.connections[self.session] = self
                if not self.has_session:
                    await locks.submit(Locks.open, self.session, self.server.lease_ms)
                    self.has_session = True
                await self.request_lock(self.session, name)
            case ["UNLOCK", name]:
                await locks.submit(Locks.unlock, self.session or "", name)
                self.positions.pop(name, None)
                self.send_line(f"RELEASED {name}")
            case ["LEADER"]:
                self.send_line(f"LEADER {'-' if locks.leader is None else locks.leader}")
            case _:
                self.send_line("ERROR expected LOCK name, UNLOCK name or LEADER")

    async def request_lock(self, session: str, name: str) -> None:
        """Submit a lock request. `LockServer.notify_clients` sends the response and all later position updates."""
        is_new = name not in self.positions
        self.positions.setdefault(name, None)
        try:
            await self.server.locks.submit(Locks.lock, session, name)
        except quorate.Refused:
            if is_new:
                del self.positions[name]
            raise

    def notify_position(self, name: str, position: int, token: int) -> None:
        if name in self.positions and self.positions[name] != position:
            self.positions[name] = position
            self.send_line(f"QUEUED {name} {position}" if position else f"GRANTED {name} {token}")

    def close(self, reason: str) -> None:
        """Report all of the client's locks as lost, and close the connection."""
        self.has_session = False
        if self.writer.is_closing():
            return
        for name in self.positions:
            self.send_line(f"LOST {name}")
        self.positions.clear()
        self.send_line(f"ERROR closing: {reason}")
        self.writer.close()

    def send_line(self, line: str) -> None:
        self.writer.write(f"{line}\n".encode())
        if self.writer.transport.get_write_buffer_size() > MAX_WRITE_BUFFER_BYTES:
            self.writer.transport.abort()  # The client is not reading.


async def run(arguments: argparse.Namespace) -> None:
    members = dict(enumerate(arguments.members.split(",")))
    data_dir = arguments.data or Path("tcp-lock-data", f"node-{arguments.node}")
    cert, key, ca = arguments.tls or (None, None, None)
    locks = quorate.AsyncReplicated(
        Locks,
        node=arguments.node,
        members=members,
        data_dir=data_dir,
        protocol=arguments.protocol,
        name="tcp-lock",
        ca=ca,
        cert=cert,
        key=key,
    )
    async with locks:
        server = LockServer(locks, round(arguments.lease * 1000))
        shutdown_tasks: list[asyncio.Task[None]] = []
        for signum in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(
                signum, lambda: shutdown_tasks.append(start_task(server.shutdown()))
            )
        host, port = arguments.listen
        print(f"node {arguments.node} serves clients on {host}:{port}", flush=True)
        await server.serve(host, port)


def start_task(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(coroutine)


def parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)


def parse_seconds(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise ValueError
    return float(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--node", type=int, required=True, help="index of this node in --members, starting at 0")
    parser.add_argument(
        "--members",
        default=",".join(f"127.0.0.1:{PEER_PORT + node}" for node in range(3)),
        help="peer address (host:port) of every node (default: %(default)s)",
    )
    parser.add_argument(
        "--listen", type=parse_address, help=f"host:port for clients (default: 127.0.0.1:{CLIENT_PORT} + node)"
    )
    parser.add_argument(
        "--tls",
        nargs=3,
        metavar=("CERT", "KEY", "CA"),
        help="PEM files as created by `quorate certs`; required if the nodes run on different machines",
    )
    parser.add_argument("--data", type=Path, help="data directory of this node (default: tcp-lock-data/node-N)")
    parser.add_argument("--protocol", default="paxos", choices=("raft", "paxos", "zab"))
    parser.add_argument(
        "--lease", type=parse_seconds, default=LEASE_S, help="seconds that a dead node's clients keep their locks"
    )
    arguments = parser.parse_args()
    arguments.listen = arguments.listen or ("127.0.0.1", CLIENT_PORT + arguments.node)
    logging.basicConfig(level=logging.WARNING, format=f"node {arguments.node}: %(message)s")
    try:
        asyncio.run(run(arguments))
    except (quorate.CannotStart, quorate.StateMachineFailed, OSError) as error:
        raise SystemExit(f"node {arguments.node}: {error}") from error


if __name__ == "__main__":
    main()

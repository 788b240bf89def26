"""SQLite replicated through `quorate.StateMachine`: `python examples/replicated_sqlite.py`.

Three processes each hold a database in memory, which Quorate's log and snapshots make durable. Every node runs every
command, so the SQL must be deterministic: use `now_ms` instead of CURRENT_TIMESTAMP, pass random values as arguments,
give each LIMIT a unique ORDER BY, and run the same SQLite version everywhere. Quorate does not compare custom
snapshots, so it would not notice a difference. See docs/guides/state-machines.md.
"""

import logging
import multiprocessing
import signal
import sqlite3
import sys
import tempfile
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from typing import Any

import quorate
from quorate.testing import loopback_ports


class Notes(quorate.StateMachine):
    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:")
        self.db.execute("CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT CHECK (body != ''), created_ms INTEGER)")

    @quorate.command
    def add(self, key: int, body: str) -> None:
        """Insert a note unless its key exists, which makes a retry safe."""
        try:
            with self.db:  # Commits or rolls back, so that a snapshot never meets an open transaction.
                self.db.execute("INSERT INTO notes VALUES (?, ?, ?) ON CONFLICT DO NOTHING", (key, body, self.now_ms))
        except (sqlite3.IntegrityError, OverflowError) as error:  # Bad input. Any other exception stops the node.
            raise quorate.CommandError(str(error)) from None

    def dump(self) -> tuple[list[Any], int]:
        """Return all rows, and for diagnosis, how many of them this node got from the log instead of a snapshot."""
        return self.db.execute("SELECT * FROM notes ORDER BY id").fetchall(), self.db.total_changes

    def snapshot(self) -> bytes:
        return self.db.serialize()

    def restore(self, data: bytes) -> None:
        self.db.deserialize(data)


def serve(node: int, members: dict[int, str], data_dir: str, pipe: Connection) -> None:
    """Run one node. A request is a note to add, or None to read. The response includes the leader's ID."""
    logging.basicConfig(level=logging.ERROR)  # Hide the warnings about unreachable peers.
    notes = quorate.Replicated(Notes, node=node, members=members, data_dir=data_dir, snapshot_threshold_bytes=256 << 10)
    with notes, suppress(EOFError):
        note = pipe.recv()
        while not pipe.poll():  # The parent awaits the response, so the pipe is readable only if the parent has died.
            with suppress(quorate.Refused, quorate.OutcomeUnknown):  # Retry during an election.
                result = notes.query(Notes.dump) if note is None else notes.submit(Notes.add, *note)
                if (leader := notes.leader) is not None:
                    pipe.send((leader, result))
                    note = pipe.recv()


class NodeProcess:
    """A child process that runs `serve` until `stack` is closed."""

    def __init__(self, node: int, members: dict[int, str], directory: str, stack: ExitStack) -> None:
        self.pipe, child_pipe = multiprocessing.Pipe()
        arguments = (node, members, f"{directory}/{node}", child_pipe)
        self.process = multiprocessing.get_context("spawn").Process(target=serve, args=arguments, daemon=True)
        handler = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Inherited, so that only the parent handles Ctrl-C.
        self.process.start()
        stack.callback(self.kill)
        signal.signal(signal.SIGINT, handler)

    def request(self, note: tuple[int, str] | None) -> Any:
        self.pipe.send(note)
        return self.pipe.recv() if self.pipe.poll(60) else sys.exit("FAILED: a node did not respond.")

    def kill(self) -> None:
        self.process.kill()
        self.process.join()


def main() -> None:
    notes = [(key, f"Note {key}. " * 2500) for key in range(100)]  # Large enough to cause several snapshots.
    print("Starting three processes, each with its own SQLite database...")
    with tempfile.TemporaryDirectory() as directory, loopback_ports(3) as ports, ExitStack() as stack:
        members = {node: f"127.0.0.1:{port}" for node, port in enumerate(ports)}
        nodes = [NodeProcess(node, members, directory, stack) for node in members]
        for note in notes[:50]:
            leader, _ = nodes[note[0] % 3].request(note)
        nodes[leader].kill()
        print(f"After 50 inserts, the leader, node {leader}, is killed with SIGKILL. Its database in memory is gone.")
        for note in notes[50:]:
            new_leader, _ = nodes[leader - 1].request(note)
        print(f"Node {new_leader} takes over and commits 50 more. Node {leader} restarts.")
        nodes[leader] = NodeProcess(leader, members, directory, stack)
        dumps = [node.request(None)[1] for node in nodes]
    for node, (rows, inserted) in enumerate(dumps):
        print(f"  Node {node} has {len(rows)} rows: {len(rows) - inserted} from a snapshot, {inserted} from the log.")
        if [row[:2] for row in rows] != notes or rows != dumps[0][0]:
            sys.exit(f"FAILED: node {node} has lost a row, or differs from node 0.")
    print("OK: all three databases have every acknowledged row, with identical timestamps.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)

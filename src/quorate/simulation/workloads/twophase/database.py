"""Models a SQL database as a participant of two-phase commit. It has no row locks.

tests/e2e/twophase/test_participant_contract.py runs the same tests against this model, PostgreSQL and MariaDB.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

from quorate.client.twophase.participant import Branch, Participant
from quorate.errors import Refused


class Database:
    """The server's state: one table, the branches and the markers."""

    def __init__(self, identity: str, clock: Callable[[], float], *, is_mariadb: bool = False) -> None:
        self.identity = identity
        self.clock = clock
        self.is_mariadb = is_mariadb
        self.rows: set[str] = set()
        self.markers: set[str] = set()
        self.prepared: dict[str, list[str]] = {}
        """The rows that each prepared branch inserts."""
        self.hidden: set[str] = set()
        """Prepared branches whose commit MariaDB has acknowledged without effect. Only a restart shows them again."""
        self.connections: dict[str, float] = {}
        """The time at which the server ends the connection of each branch's owner."""
        self.down_until_s = -inf
        self.standby: tuple[set[str], set[str], dict[str, list[str]]] | None = None
        """The rows, markers and prepared branches of the synchronous standby while it lags, and otherwise None."""

    def restart(self, downtime_s: float = 0) -> None:
        self.connections.clear()
        self.hidden.clear()
        self.down_until_s = self.clock() + downtime_s

    def stall_standby(self) -> None:
        """Stop replication. Changes still become visible, as in PostgreSQL when their wait is cancelled."""
        self.standby = self.standby or ({*self.rows}, {*self.markers}, {**self.prepared})

    def resume_standby(self, *, promote: bool) -> None:
        """Let the lagging standby catch up, or fail over to it, which undoes the changes that it lacks."""
        if promote and self.standby:
            self.rows, self.markers, self.prepared = self.standby
            self.restart()
        self.standby = None

    def wait_for_standby(self) -> None:
        if self.standby:
            raise TimeoutError("the standby has not confirmed the change")

    def list_markers(self) -> list[str]:
        self.wait_for_standby()
        return sorted(self.markers)

    def is_connected(self, xid: str) -> bool:
        return self.clock() < self.connections.get(xid, -inf)

    def finish(self, xid: str, *, commit: bool, has_marker: bool = True) -> None:
        rows = self.prepared.pop(xid, None)
        if commit:
            if rows is None:
                raise ConnectionError(f"the prepared branch {xid} does not exist")
            self.rows.update(rows)
            if has_marker:
                self.markers.add(xid)


class ModelParticipant(Participant):
    """One process's access to a `Database`. Subclasses add faults by overriding `send` and `recover`."""

    def __init__(self, database: Database) -> None:
        self.database = database

    async def send[R](self, step: str, operation: Callable[[], R]) -> R:
        """Run an operation in the database. `step` is the name of the calling method."""
        return operation()

    def recover(self, xid: str, *, commit: bool) -> None:
        """Finish a branch for recovery, after the database has accepted the request."""
        if xid in self.database.prepared:
            self.database.finish(xid, commit=commit)

    def _finish_prepared(self, xid: str, *, commit: bool) -> None:
        if self.database.is_mariadb and self.database.is_connected(xid):
            raise ConnectionError(f"another connection still holds {xid}")
        if xid not in self.database.hidden:
            self.recover(xid, commit=commit)

    async def identify(self) -> str:
        return await self.send("identify", lambda: self.database.identity)

    async def begin(self, xid: str, timeout: float) -> Branch:  # noqa: ASYNC109 - the interface defines it
        await self.send("begin", lambda: self.database.connections.update({xid: self.database.clock() + timeout}))
        return ModelBranch(self, xid)

    async def list_prepared(self) -> list[str]:
        return await self.send("list_prepared", lambda: sorted(self.database.prepared.keys() - self.database.hidden))

    async def commit_prepared(self, xid: str) -> None:
        await self.send("commit_prepared", lambda: self._finish_prepared(xid, commit=True))

    async def rollback_prepared(self, xid: str) -> None:
        await self.send("rollback_prepared", lambda: self._finish_prepared(xid, commit=False))

    async def list_committed(self, prefix: str) -> list[str]:
        markers = await self.send("list_committed", self.database.list_markers)
        return [xid for xid in markers if xid.startswith(prefix)]

    async def forget(self, xids: Collection[str]) -> None:
        await self.send("forget", lambda: self.database.markers.difference_update(xids))


class ModelBranch(Branch):
    """A branch on one connection.

    Its `resource` is the list of rows to insert. A duplicate makes the branch fail, and without rows it is read-only.
    """

    def __init__(self, participant: ModelParticipant, xid: str) -> None:
        self.resource: list[str] = []
        self._participant = participant
        self._database = participant.database
        self._xid = xid
        self._is_broken = False
        """Whether a request got no response. The server may not know this, and can still execute the request."""

    async def _send(self, step: str, operation: Callable[[], object]) -> None:
        def run() -> None:
            if not self._database.is_connected(self._xid):
                raise ConnectionError("the server has closed the connection")
            operation()

        if self._is_broken:
            raise ConnectionError("the connection is broken")
        try:
            await self._participant.send(step, run)
        except ConnectionError:
            self._is_broken = True
            raise

    def _checked_rows(self) -> list[str]:
        if len({*self.resource}) < len(self.resource):
            raise Refused("a deferred constraint is violated")
        return self.resource

    def _prepare(self) -> None:
        if self.resource:
            self._database.prepared[self._xid] = [*self._checked_rows()]
            self._database.wait_for_standby()

    def _commit_directly(self) -> None:
        self._database.rows.update(self._checked_rows())
        self._database.wait_for_standby()

    async def prepare(self) -> None:
        await self._send("prepare", self._prepare)
        self._is_read_only = not self.resource

    async def commit(self, one_phase: bool) -> None:
        if one_phase and self._database.is_mariadb:
            await self.prepare()
        elif one_phase:
            await self._send("commit", self._commit_directly)
            return
        commit, has_marker = not self._is_read_only, not one_phase
        await self._send("commit", lambda: self._database.finish(self._xid, commit=commit, has_marker=has_marker))

    async def rollback(self) -> None:
        await self._send("rollback", lambda: self._database.finish(self._xid, commit=False))

    async def close(self) -> None:
        if not self._is_broken:
            self._database.connections.pop(self._xid, None)

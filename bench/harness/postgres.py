"""Runs PostgreSQL on loopback with synchronous standbys, for comparison benchmarks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from harness.cluster import BenchmarkError, MissingSoftwareError
from quorate.net.port_reservation import PortReservation

BIN_DIRS = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 300
shared_buffers = 256MB
synchronous_commit = on
"""


class PostgresCluster:
    """A context manager that runs a PostgreSQL primary and its standbys. A commit waits for any one standby.

    `url` and `port` are the primary's.
    """

    def __init__(self, directory: Path, standbys: int = 1, settings: str = "") -> None:
        if not BIN_DIRS:
            raise MissingSoftwareError(
                "PostgreSQL is not installed (Debian: apt install postgresql; scripts/install-peers.sh)"
            )
        self._bin_dir = BIN_DIRS[-1]
        self._settings = SETTINGS + settings
        self._directory = directory / "postgres"
        self._reservation = PortReservation()
        self.port = self._reservation.take_block(1 + standbys)
        self._standbys = [f"standby{number}" for number in range(1, standbys + 1)]
        self._user = "postgres" if os.geteuid() == 0 else None
        """The user to run the server as, because PostgreSQL cannot run as root."""
        self.url = f"postgresql://bench@127.0.0.1:{self.port}/postgres"

    def __enter__(self) -> PostgresCluster:
        self._directory.mkdir()
        if self._user is not None:
            # Only root can access the benchmark's temporary directory by default.
            self._directory.parent.chmod(0o755)
            shutil.chown(self._directory, self._user)
        primary = self._directory / "primary"
        self._run("initdb", "--username=bench", "--auth=trust", "--encoding=UTF8", "--no-locale", "--pgdata", primary)
        with (primary / "postgresql.conf").open("a") as settings:
            settings.write(self._settings)
        try:
            self._start("primary", self.port)
            for port, name in enumerate(self._standbys, self.port + 1):
                backup_options = ("--write-recovery-conf", "--wal-method=stream", "--checkpoint=fast")
                source = f"host=127.0.0.1 port={self.port} user=bench application_name={name}"
                self._run("pg_basebackup", *backup_options, "--dbname", source, "--pgdata", self._directory / name)
                self._start(name, port)
            if self._standbys:
                self.query("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
                self.query("SELECT pg_reload_conf()")
                self._check_durable()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self, name: str, port: int) -> None:
        data_dir = self._directory / name
        self._run("pg_ctl", "start", "--wait", "--pgdata", data_dir, "--log", f"{data_dir}.log", "-o", f"-p {port}")

    def _check_durable(self) -> None:
        """Wait until the standbys are synchronous, so that no commit is acknowledged before one of them has it."""
        for _ in range(100):
            if self.query("SELECT sync_state FROM pg_stat_replication").split() == ["quorum"] * len(self._standbys):
                return
            self.query("SELECT pg_sleep(0.1)")
        raise BenchmarkError("PostgreSQL's standbys did not become synchronous")

    def process_ids(self) -> dict[str, int]:
        """Return the ID of each server's main process, by the server's name."""
        names = ["primary", *self._standbys]
        return {name: int((self._directory / name / "postmaster.pid").read_text().split()[0]) for name in names}

    def query(self, statement: str) -> str:
        return self._run("psql", "--no-psqlrc", "--tuples-only", "--no-align", self.url, "--command", statement).strip()

    def _run(self, program: str, *arguments: object) -> str:
        command = [str(self._bin_dir / program), *map(str, arguments)]
        # Use a file, not a pipe, because the server that `pg_ctl start` launches keeps inherited descriptors open.
        output = self._directory / "output"
        with output.open("wb") as file:
            process = subprocess.run(
                command,
                stdout=file,
                stderr=file,
                user=self._user,
                cwd=self._directory,
                check=False,
                stdin=subprocess.DEVNULL,
            )
        text = output.read_text()
        if process.returncode != 0:
            raise BenchmarkError(f"{program} exited with code {process.returncode}:\n{text[-2000:]}")
        return text

    def __exit__(self, *exc_info: object) -> None:
        for name in (*self._standbys, "primary"):
            if (self._directory / name / "postmaster.pid").exists():
                try:
                    self._run("pg_ctl", "stop", "--mode=fast", "--wait", "--pgdata", self._directory / name)
                except BenchmarkError as error:
                    print(error, file=sys.stderr)

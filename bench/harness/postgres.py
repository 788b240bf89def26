"""PostgreSQL on loopback: a primary and one standby, which must have each commit before it is acknowledged."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from harness.cluster import BenchmarkError, MissingPeer, free_ports

DEBIAN = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 300
shared_buffers = 256MB
synchronous_commit = on
"""


class PostgresPair:
    """`url` and `port` are the primary's."""

    def __init__(self, folder: Path) -> None:
        if not DEBIAN:
            raise MissingPeer("PostgreSQL is not installed (Debian: apt install postgresql; scripts/install-peers.sh)")
        self._programs = DEBIAN[-1]
        self._folder = folder / "postgres"
        self.port = free_ports(2)
        self._user = "postgres" if os.geteuid() == 0 else None
        """The server refuses to run as root."""
        self.url = f"postgresql://bench@127.0.0.1:{self.port}/postgres"

    def __enter__(self) -> PostgresPair:
        self._folder.mkdir()
        if self._user is not None:
            # The benchmark's folder is root's alone.
            self._folder.parent.chmod(0o755)
            shutil.chown(self._folder, self._user)
        primary, standby = self._folder / "primary", self._folder / "standby"
        self._run("initdb", "--username=bench", "--auth=trust", "--encoding=UTF8", "--no-locale", "--pgdata", primary)
        with (primary / "postgresql.conf").open("a") as settings:
            settings.write(SETTINGS)
        self._run(
            "pg_ctl", "start", "--wait", "--pgdata", primary, "--log", self._folder / "1.log", "-o", f"-p {self.port}"
        )
        try:
            copy = ("--write-recovery-conf", "--wal-method=stream", "--checkpoint=fast")
            source = f"host=127.0.0.1 port={self.port} user=bench application_name=standby"
            self._run("pg_basebackup", *copy, "--dbname", source, "--pgdata", standby)
            other = f"-p {self.port + 1}"
            self._run("pg_ctl", "start", "--wait", "--pgdata", standby, "--log", self._folder / "2.log", "-o", other)
            self.ask("ALTER SYSTEM SET synchronous_standby_names = '*'")
            self.ask("SELECT pg_reload_conf()")
            self._check_durable()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _check_durable(self) -> None:
        """Nothing is acknowledged unless the standby has it."""
        for _ in range(100):
            if self.ask("SELECT sync_state FROM pg_stat_replication") == "sync":
                return
            self.ask("SELECT pg_sleep(0.1)")
        raise BenchmarkError("PostgreSQL's standby does not become a synchronous one")

    def ask(self, statement: str) -> str:
        return self._run("psql", "--no-psqlrc", "--tuples-only", "--no-align", self.url, "--command", statement).strip()

    def _run(self, program: str, *arguments: object) -> str:
        command = [str(self._programs / program), *map(str, arguments)]
        # `pg_ctl start` leaves a server that keeps what it inherits open: so its output is no pipe.
        output = self._folder / "output"
        with output.open("wb") as file:
            done = subprocess.run(
                command,
                stdout=file,
                stderr=file,
                user=self._user,
                cwd=self._folder,
                check=False,
                stdin=subprocess.DEVNULL,
            )
        text = output.read_text()
        if done.returncode != 0:
            raise BenchmarkError(f"{program} ended with {done.returncode}:\n{text[-2000:]}")
        return text

    def __exit__(self, *reason: object) -> None:
        for name in ("standby", "primary"):
            if (self._folder / name / "postmaster.pid").exists():
                try:
                    self._run("pg_ctl", "stop", "--mode=fast", "--wait", "--pgdata", self._folder / name)
                except BenchmarkError as error:
                    print(error, file=sys.stderr)

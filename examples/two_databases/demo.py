"""Kills an application between its commits in two PostgreSQL servers, without and with Quorate. See README.md."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

try:
    import psycopg  # noqa: F401
    import sqlalchemy.ext.asyncio  # noqa: F401
    from sqlalchemy import URL, Engine, NullPool, create_engine, text
    from sqlalchemy.exc import OperationalError

    import quorate
    from quorate.twophase import TransactionManager, create_table
except ImportError:
    sys.exit("A Python package is missing. In the repository's root, run: pip install -e '.[sql]' 'psycopg[binary]'")

TIMEOUT_S = 120
received_signals: list[int] = []
"""Ctrl-C takes effect only in `wait_until`, so that it cannot interrupt the start or the removal of a server."""


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not received_signals and not condition():
        if time.monotonic() > deadline_s:
            sys.exit(f"Waited more than {TIMEOUT_S} s for {description}.")
        time.sleep(0.05)
    if received_signals:
        sys.exit(128 + received_signals[0])


def find_postgresql() -> Path:
    """Return the directory of PostgreSQL's server programs, which many systems do not put on the path."""
    patterns = ("usr/lib/postgresql/*", "usr/pgsql-*", "opt/homebrew/opt/postgresql*", "usr/local/opt/postgresql*")
    directories = [str(path) for each in patterns for path in sorted(Path("/").glob(f"{each}/bin"), reverse=True)]
    program = shutil.which("postgres", path=os.pathsep.join([*os.get_exec_path(), *directories]))
    if program is None:
        sys.exit("PostgreSQL is missing. Run: sudo apt install postgresql (on macOS: brew install postgresql@17)")
    return Path(program).resolve().parent


@contextmanager
def temporary_database(programs: Path) -> Iterator[Engine]:
    """Run a PostgreSQL server that listens only on a socket in a private directory."""
    with tempfile.TemporaryDirectory(prefix="quorate-") as directory, Path(directory, "log").open("w") as log:
        options: dict[str, Any] = {"cwd": directory, "stdout": log, "stderr": log, "start_new_session": True}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            shutil.chown(directory, "nobody")
            options["user"] = "nobody"
        url = URL.create("postgresql+psycopg", "shop", port=5432, database="postgres", query={"host": directory})
        engine = create_engine(url, poolclass=NullPool)

        def check(exit_code: int | None) -> None:
            if exit_code:
                sys.exit(f"PostgreSQL did not start:\n{Path(log.name).read_text(errors='replace')}")

        def is_ready() -> bool:
            check(server.poll())
            try:
                engine.connect().close()
            except OperationalError:
                return False
            return True

        arguments = ["--username=shop", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        check(subprocess.call([programs / "initdb", "-D", "data", *arguments], **options))
        arguments = ["-h", "", "-p", "5432", "-k", directory, "--max_prepared_transactions=10"]
        with subprocess.Popen([programs / "postgres", "-D", "data", *arguments], **options) as server:
            try:
                wait_until(is_ready, "PostgreSQL")
                yield engine
            finally:
                server.send_signal(signal.SIGQUIT)  # This is PostgreSQL's immediate shutdown.


def query(engine: Engine, statement: str) -> int:
    with engine.connect() as connection:
        return int(connection.execute(text(statement)).scalar_one())


def print_total(label: str, stock: Engine, payments: Engine) -> None:
    goods, money = (query(engine, "SELECT dollars FROM ledger") for engine in (stock, payments))
    print(f"  {label:<18} stock ${goods} + payments ${money} = ${goods + money}")


def crash_during_order(stock: Engine, payments: Engine, *arguments: str) -> None:
    """Reset both databases, and run the application until it is killed."""
    for engine, dollars in ((stock, 100), (payments, 0)):
        with engine.begin() as connection:
            connection.execute(text("DROP TABLE IF EXISTS ledger"))
            connection.execute(text(f"CREATE TABLE ledger AS SELECT {dollars} AS dollars"))
    print_total("Before the order:", stock, payments)
    command = [sys.executable, str(Path(__file__).with_name("order.py")), str(stock.url), str(payments.url), *arguments]
    with subprocess.Popen(command, start_new_session=True) as application:
        try:
            wait_until(lambda: application.poll() is not None, "the application")
        finally:
            application.kill()
    if application.returncode != -signal.SIGKILL:
        sys.exit(f"The application should have been killed, but exited with {application.returncode}.")
    print("  The application was killed between the two commits.")


def main() -> None:
    programs = find_postgresql()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: received_signals.append(received))
    print("Starting two temporary PostgreSQL servers and Quorate ...")
    with temporary_database(programs) as stock, temporary_database(programs) as payments, quorate.Server() as server:
        print("\nWithout Quorate")
        crash_during_order(stock, payments)
        print_total("After the crash:", stock, payments)
        print("  No database has a record of the payment, so it is lost.")

        print("\nWith Quorate")
        create_table(stock)
        create_table(payments)
        crash_during_order(stock, payments, server.address)
        if query(payments, "SELECT count(*) FROM pg_prepared_xacts"):
            print("  The payment is prepared, and Quorate has the decision. Another manager starts.")
        with (
            quorate.Client(server.address) as client,
            TransactionManager(client, "shop", stock=stock, payments=payments) as manager,
        ):
            wait_until(lambda: not manager.in_doubt(), "recovery")
            print_total("After recovery:", stock, payments)


if __name__ == "__main__":
    main()

"""Tests that a transaction's deadline ends its waits for the pool, for a hung database and for a hung cluster.

Each obstacle lasts until the transaction has ended, so a wait without a limit never returns.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError

import quorate
from quorate.twophase import Outcome, TransactionAborted, TransactionManager
from tests.support.databases import DatabaseServer
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.sql_shop import NAMES, TIMEOUT_S, Shop, insert_everywhere, with_async_drivers
from tests.support.etcd.servers import Quorate
from tests.support.process_state import process_state

DEADLINE_S = scaled(1)
STEPS = ("checkout", "statement", "prepare")


@contextmanager
def hung(*servers: DatabaseServer) -> Iterator[None]:
    try:
        for server in servers:
            server.send_signal(signal.SIGSTOP)
        # A signal reaches the threads of a server one by one, and the others could still answer a request.
        threads = [thread.name for server in servers for thread in Path(f"/proc/{server.pid}/task").glob("*")]
        eventually(lambda: all(process_state(each) in ("T", "Z", "gone") for each in threads), "the servers stop")
        yield
    finally:
        for server in servers:
            server.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_deadline_ends_each_wait_for_a_hung_server(
    shop: Shop, postgresql: DatabaseServer, mariadb: DatabaseServer, driver: str
) -> None:
    def run(name: str, step: str) -> Outcome | None:
        with pytest.raises((TransactionAborted, DBAPIError)), manager.begin(timeout=DEADLINE_S) as tx:
            if step != "checkout":
                tx[name].execute(text(f"INSERT INTO item VALUES ({STEPS.index(step)})"))
            barrier.wait()
            barrier.wait()
            if step != "prepare":
                tx[name].execute(text("SELECT 1"))
        return tx.outcome

    urls = {"stock": shop.urls["stock"].set(drivername=f"postgresql+{driver}"), "payments": shop.urls["payments"]}
    engines = {name: create_engine(url, pool_pre_ping=True) for name, url in urls.items()}
    if driver == "psycopg2":  # The manager cannot find this socket, so it runs PyMySQL in other threads.
        socket = {"unix_socket": f"{mariadb.directory}/socket"}
        engines["payments"] = create_engine(urls["payments"], pool_pre_ping=True, connect_args=socket)
    barrier = threading.Barrier(7, timeout=TIMEOUT_S)
    with shop.manager(**engines) as manager, ThreadPoolExecutor(6) as pool:
        futures = [pool.submit(run, name, step) for name in NAMES for step in STEPS]
        barrier.wait()
        with hung(postgresql, mariadb):
            barrier.wait()
            assert [future.result(TIMEOUT_S) for future in futures] == [Outcome.ABORTED] * 6
        with manager.begin() as tx:  # It needs the locks of those branches.
            for name in NAMES:
                tx[name].execute(text("INSERT INTO item VALUES (1), (2)"))
    eventually(lambda: not any(each.pool.checkedout() for each in engines.values()), "the pools are full")  # type: ignore[attr-defined]


@with_async_drivers
def test_deadline_ends_each_asyncio_wait_for_a_hung_server(
    shop: Shop, postgresql: DatabaseServer, mariadb: DatabaseServer, drivers: tuple[str, str]
) -> None:
    async def run() -> None:
        async def run_one(name: str, step: str) -> Outcome | None:
            with pytest.raises((TransactionAborted, DBAPIError)):
                async with manager.begin(timeout=DEADLINE_S) as tx:
                    if step != "checkout":
                        await (await tx[name]).execute(text(f"INSERT INTO item VALUES ({STEPS.index(step)})"))
                    await barrier.wait()
                    await barrier.wait()
                    if step != "prepare":
                        await (await tx[name]).execute(text("SELECT 1"))
            return tx.outcome

        barrier = asyncio.Barrier(7)
        async with shop.async_manager(drivers, pool_pre_ping=True) as manager, asyncio.timeout(TIMEOUT_S):
            outcomes = asyncio.gather(*[run_one(name, step) for name in NAMES for step in STEPS])
            await barrier.wait()
            with hung(postgresql, mariadb):
                await barrier.wait()
                assert await outcomes == [Outcome.ABORTED] * 6
            async with manager.begin() as tx:
                for name in NAMES:
                    await (await tx[name]).execute(text("INSERT INTO item VALUES (1), (2)"))

    asyncio.run(run())


def test_hung_server_in_the_second_phase_delays_only_its_own_commit(shop: Shop, postgresql: DatabaseServer) -> None:
    engine = create_engine(shop.urls["stock"])
    with shop.manager(stock=engine) as manager:
        with ExitStack() as outage:
            event.listen(engine, "commit_twophase", lambda *_: outage.enter_context(hung(postgresql)))
            with manager.begin(timeout=DEADLINE_S) as tx:
                insert_everywhere(tx)
            assert (tx.outcome, shop.query("payments", "SELECT id FROM item")) == (Outcome.COMMITTED, [1])
        eventually(lambda: shop.items() == [[1], [1]], "the hung server commits")


def test_deadline_ends_the_wait_for_the_pool(shop: Shop) -> None:
    options: dict[str, Any] = {"pool_size": 1, "max_overflow": 0, "pool_timeout": None}

    async def run_async() -> None:
        drivers = "postgresql+asyncpg", "mysql+asyncmy"
        async with shop.async_manager(drivers, **options) as manager, manager.begin() as first:
            await first["stock"]
            with pytest.raises(TransactionAborted, match="stock could not begin"):
                async with manager.begin(timeout=0.1) as second:
                    await second["stock"]

    asyncio.run(run_async())
    with shop.manager(stock=(engine := create_engine(shop.urls["stock"], **options))) as manager:
        with (
            engine.connect(),
            pytest.raises(TransactionAborted, match="no connection"),
            manager.begin(timeout=0.1) as tx,
        ):
            tx["stock"]
        with manager.begin() as tx:  # The late checkout has returned the only connection.
            insert_everywhere(tx)
    assert shop.items() == [[1], [1]]


def test_listeners_see_the_state_of_the_calling_thread(shop: Shop) -> None:
    def choose_tenant(driver_connection: Any, *_: object) -> None:
        driver_connection.cursor().execute(f"SET @tenant = '{getattr(state, 'tenant', 'nobody')}'")

    state, engine, threads = threading.local(), create_engine(shop.urls["payments"]), set()
    event.listen(engine, "checkout", choose_tenant)
    with shop.manager(payments=engine) as manager, manager.begin() as tx:
        state.tenant = "ann"
        event.listen(tx["payments"], "before_cursor_execute", lambda *_: threads.add(threading.current_thread()))
        assert tx["payments"].scalar(text("SELECT @tenant")) == "ann"
    assert threads == {threading.current_thread()}


@pytest.mark.processes
def test_deadline_ends_the_wait_for_a_hung_cluster(shop: Shop, tmp_path: Path) -> None:
    with (
        Quorate(tmp_path, nodes=1) as log,
        quorate.Client(log.endpoints, timeout=3600) as client,
        TransactionManager(
            client, shop.name, ttl=TIMEOUT_S, timeout=DEADLINE_S, tolerate_outage=False, **shop.engines
        ) as manager,
    ):
        with pytest.raises(quorate.OutcomeUnknown), manager.begin() as tx:
            insert_everywhere(tx)
            log.cluster.nodes[0].send(signal.SIGSTOP)
        log.cluster.nodes[0].send(signal.SIGCONT)
        eventually(lambda: not manager.in_doubt(), "recovery finishes the transaction")
    assert shop.items() in ([[1], [1]], [[], []])

"""The rows for the libraries that run inside an application: state machines and two-phase commit."""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import quorate
from quorate.net.port_reservation import PortReservation
from quorate.twophase import TransactionManager, create_table
from survey_app import Line
from survey_suite import clients, etcd_api
from survey_suite.measurement import Operation, Row, moved, on_server, stored
from survey_suite.payloads import DATACLASSES
from survey_suite.servers import Server, Servers

ADD = text("UPDATE account SET money = money + 1 RETURNING money")


class Cart(quorate.StateMachine):
    lines: list[Line]

    def __init__(self) -> None:
        self.lines = []

    @quorate.command
    def replace(self, lines: list[Line]) -> None:
        self.lines = lines

    @quorate.command
    def add_one(self) -> int:
        self.lines[7].count += 1
        return self.lines[7].count

    def look_up(self) -> int:
        return self.lines[7].count

    def contents(self) -> list[Line]:
        return self.lines


def _start_cart(servers: Servers, count: int) -> Any:
    reservation = PortReservation()
    members = {0: f"127.0.0.1:{reservation.take_block(1)}"}
    cart = servers.row_resources.enter_context(
        quorate.Replicated(Cart, node=0, members=members, data_dir=servers.directory())
    )
    cart.wait_ready()
    cart.submit(Cart.replace, DATACLASSES.make(count))
    return cart


def submit(servers: Servers, count: int) -> Operation:
    cart = _start_cart(servers, count)
    return Operation(lambda: cart.submit(Cart.add_one), lambda result: 1 < result == cart.query(Cart.look_up))


def query(servers: Servers, count: int) -> Operation:
    cart = _start_cart(servers, count)
    return Operation(lambda: cart.query(Cart.look_up), lambda one: one == 1)


def submit_and_query(servers: Servers, count: int) -> Operation:
    cart, lines = _start_cart(servers, count), DATACLASSES.make(count)
    return Operation(lambda: cart.submit(Cart.replace, lines) or cart.query(Cart.contents), lambda read: read == lines)


def _databases(server: Server, name: str, count: int) -> dict[str, Engine]:
    """Return engines for two new databases, each with `count` accounts."""
    url = server.endpoint.replace("postgresql:", "postgresql+psycopg:").removesuffix("postgres")
    engines = {part: create_engine(f"{url}{name}_{part}") for part in ("source", "target")}
    admin = create_engine(f"{url}postgres", isolation_level="AUTOCOMMIT")
    for engine in admin, *engines.values():
        server.row_resources.callback(engine.dispose)
    for engine in engines.values():
        with admin.connect() as connection:
            connection.execute(text(f"CREATE DATABASE {engine.url.database}"))
        with engine.begin() as connection:
            connection.execute(text(f"CREATE TABLE account AS SELECT 0 AS money FROM generate_series(1, {count})"))
        create_table(engine)
    return engines


def _has_committed(engines: dict[str, Engine], results: list[int]) -> bool:
    with engines["target"].connect() as connection:
        return results == [connection.scalar(text("SELECT min(money) FROM account"))] * 2


def commit_with_manager(servers: Servers, count: int) -> Operation:
    node, postgres = servers[clients.NODE], servers["PostgreSQL"]
    engines: dict[str, Any] = _databases(postgres, "manager", count)
    client = servers.row_resources.enter_context(quorate.Client(node.endpoint))
    manager = servers.row_resources.enter_context(TransactionManager(client, "survey", **engines))

    def call() -> list[int]:
        with manager.begin() as transaction:
            return [transaction.session(name).scalar(ADD) for name in engines]

    return Operation(call, partial(_has_committed, engines), servers=[node, postgres])


def commit_with_session(server: Server, count: int) -> Operation:
    engines = _databases(server, "session", count)

    def call() -> list[int]:
        with Session(twophase=True) as session, session.begin():
            return [session.scalar(ADD, bind_arguments={"bind": engine}) for engine in engines.values()]

    return Operation(call, partial(_has_committed, engines))


STORED_ITEMS, ETCD = stored(1000, 20_000, "items"), "grpcio, etcd"
ROWS = [
    Row(
        "state machine",
        "submit",
        STORED_ITEMS,
        submit,
        ETCD,
        on_server("etcd", lambda etcd, _: etcd_api.put(etcd, 100)),
    ),
    Row("state machine", "query", STORED_ITEMS, query, ETCD, on_server("etcd", etcd_api.get)),
    Row(
        "state machine",
        "large argument and result",
        clients.ITEMS,
        submit_and_query,
        ETCD,
        on_server("etcd", partial(clients.put_and_get_json_on_etcd, DATACLASSES)),
    ),
    Row(
        "two-phase commit",
        "two databases",
        moved(1, 100, "rows"),
        commit_with_manager,
        "SQLAlchemy alone",
        on_server("PostgreSQL", commit_with_session),
    ),
]

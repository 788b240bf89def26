"""The rows for objects, through both clients and over HTTP. The peer is PostgreSQL, with a state in a jsonb column."""

from __future__ import annotations

import dataclasses
import itertools
import json
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

import msgspec
import psycopg

import quorate
from survey_app import Order, Tags, add_to_orders, create_orders
from survey_suite.caller import INTERFACES, Caller, with_caller
from survey_suite.measurement import Counted, Input, Operation, Row, Side, moved, on_server, stored
from survey_suite.payloads import DATACLASSES, DICT, MODELS, PAYLOADS, Payload
from survey_suite.servers import Server, Servers

NODE = "Quorate objects"
ITEMS, STORED_ITEMS = moved(100, 2000, "items"), stored(100, 10_000, "items")
ORDERS, STORED_ORDERS = moved(250, 5000, "objects"), stored(250, 5000, "objects")
SCHEMA = """
    CREATE TABLE cart (key text PRIMARY KEY, lines jsonb NOT NULL);
    CREATE TABLE orders (key text PRIMARY KEY, customer text NOT NULL, cents bigint NOT NULL);
    CREATE INDEX ON orders (customer);
    CREATE INDEX ON orders (cents);
"""
REPLACE_SQL = "INSERT INTO cart VALUES ('cart', %s) ON CONFLICT (key) DO UPDATE SET lines = excluded.lines RETURNING 1"
ADD_SQL = "UPDATE orders SET cents = cents + 1 WHERE key = %s RETURNING cents"

# --- Quorate -----------------------------------------------------------------------------------


def _connect(server: Server) -> quorate.Objects:
    return quorate.Objects(f"http://{server.endpoint}", timeout=60)


def store_cart(payload: Payload, server: Server, count: int, key: str = "cart") -> Any:
    with _connect(server) as objects:
        objects.call(payload.cart.replace, key, lines := payload.make(count))
    return lines


def store_orders(server: Server, count: int) -> Callable[[], object]:
    """Create orders until there are `count`, ten for each customer, and return a function that changes one."""
    with _connect(server) as objects:
        for batch in itertools.batched(range(objects.count(Order), count), 500, strict=False):
            objects.run(create_orders, list(batch))
    return lambda: server.http("POST", "/order/00000/add", {"cents": 1})


def get(payload: Payload, caller: Caller, count: int) -> Operation:
    lines = store_cart(payload, caller.server, count)
    return caller.operation(
        lambda: caller.wait(caller.client.get(payload.cart, "cart")), lambda cart: cart.lines == lines
    )


def get_changed(payload: Payload, caller: Caller, count: int) -> Operation:
    change = partial(caller.client.call, payload.cart.add_one, "cart")
    operation = get(payload, caller, count)
    return operation._replace(check=lambda cart: len(cart.lines) == count, before=lambda: caller.finish(change()))


def replace(payload: Payload, caller: Caller, count: int) -> Operation:
    versions = itertools.cycle([payload.make(count), payload.make(count - 1)])
    return caller.operation(
        lambda: caller.wait(caller.client.call(payload.cart.replace, "cart", next(versions))),
        lambda length: length == len(caller.finish(caller.client.get(payload.cart, "cart")).lines) >= count - 1,
    )


def return_contents(payload: Payload, caller: Caller, count: int) -> Operation:
    lines = store_cart(payload, caller.server, count)
    return caller.operation(
        lambda: caller.wait(caller.client.call(payload.cart.contents, "cart")), lambda result: result == lines
    )


def look_up(payload: Payload, caller: Caller, count: int, key: str = "cart") -> Operation:
    store_cart(payload, caller.server, count, key)
    return caller.operation(lambda: caller.wait(caller.client.call(payload.cart.look_up, key)), lambda one: one == 1)


def add_one(payload: Payload, caller: Caller, count: int) -> Operation:
    store_cart(payload, caller.server, count)
    return caller.operation(
        lambda: caller.wait(caller.client.call(payload.cart.add_one, "cart")),
        lambda result: 1 < result == caller.finish(caller.client.call(payload.cart.look_up, "cart")),
    )


def total_of_copy(payload: Payload, caller: Caller, count: int) -> Operation:
    cart = get(payload, caller, count).call()
    return Operation(lambda: cart.total(), lambda total: total == count)


def watch(payload: Payload, caller: Caller, count: int) -> Operation:
    store_cart(payload, caller.server, count)
    states = caller.keep_open(caller.client.watch(payload.cart, "cart"))
    caller.run(caller.take(states, 1))

    async def call() -> Any:
        return await caller.wait(caller.client.call(payload.cart.add_one, "cart")), *await caller.take(states, 1)

    return caller.operation(call, lambda results: results[0] == results[1].look_up())


def add_to_order(caller: Caller, count: int) -> Operation:
    store_orders(caller.server, count)
    return caller.operation(
        lambda: caller.wait(caller.client.call(Order.add, "00001", 1)),
        lambda cents: cents == caller.finish(caller.client.get(Order, "00001")).cents,
    )


def get_order(caller: Caller, count: int) -> Operation:
    store_orders(caller.server, count)
    return caller.operation(
        lambda: caller.wait(caller.client.get(Order, "00007")), lambda order: order.customer == "customer0"
    )


def transact(caller: Caller, count: int) -> Operation:
    store_orders(caller.server, count)
    return caller.operation(lambda: caller.wait(caller.client.run(add_to_orders, count)), lambda done: done == count)


def list_orders(length: int | None, query: dict[str, Any], caller: Caller, count: int) -> Operation:
    operation = caller.operation(
        lambda: caller.take(caller.client.list(Order, **query)), lambda orders: len(orders) == (length or count)
    )
    return operation._replace(before=store_orders(caller.server, count))


def count_orders(caller: Caller, count: int) -> Operation:
    operation = caller.operation(lambda: caller.wait(caller.client.count(Order)), lambda total: total == count)
    return operation._replace(before=store_orders(caller.server, count))


def view_tags(caller: Caller, count: int) -> Operation:
    caller.finish(caller.client.call(Tags.add, "tags", list(DICT.make(count))))
    return caller.operation(
        lambda: caller.wait(caller.client.call(Tags.view, "tags")),
        lambda views: views == caller.finish(caller.client.get(Tags, "tags")).views.value,
    )


def get_tags(caller: Caller, count: int) -> Operation:
    caller.finish(caller.client.call(Tags.add, f"tags{count}", list(DICT.make(count))))
    return caller.operation(
        lambda: caller.wait(caller.client.get(Tags, f"tags{count}")), lambda tags: len(tags.names) == count
    )


def http_get(payload: Payload, path: str, server: Server, count: int) -> Operation:
    store_cart(payload, server, count)
    return Operation(
        lambda: server.http("GET", path),
        lambda body: len(json.loads(body)["lines"]) == count,
        lambda: server.http("POST", f"{path}/add_one", {}),
    )


def http_replace(payload: Payload, path: str, server: Server, count: int) -> Operation:
    bodies = itertools.cycle([b'{"lines":%b}' % payload.encode(payload.make(size)) for size in (count, count - 1)])
    return Operation(lambda: server.http("POST", f"{path}/replace", next(bodies)), lambda body: int(body) >= count - 1)


def http_add(server: Server, count: int) -> Operation:
    change = store_orders(server, count)
    return Operation(change, lambda body: int(body) == json.loads(server.http("GET", "/order/00000"))["cents"])


def http_list(query: str, length: int | None, server: Server, count: int) -> Operation:
    return Operation(
        lambda: server.http("GET", f"/order?limit={length or count}{query}"),
        lambda body: len(json.loads(body)["objects"]) == (length or count),
        store_orders(server, count),
    )


# --- PostgreSQL and the floors -----------------------------------------------------------------


@cache
def _database(server: Server) -> Any:
    connection = server.resources.enter_context(psycopg.connect(server.endpoint, autocommit=True))
    connection.execute(SCHEMA)
    return connection


def _value(server: Server, statement: str, *parameters: object) -> Any:
    return _database(server).execute(statement, parameters).fetchone()[0]


def sql_get(payload: Payload, server: Server, count: int) -> Operation:
    _value(server, REPLACE_SQL, payload.encode(payload.make(count)).decode())
    _database(server).execute("VACUUM cart")
    return Operation(
        lambda: payload.decode(_value(server, "SELECT lines::text FROM cart WHERE key = 'cart'")),
        lambda lines: len(lines) == count,
    )


def sql_replace(payload: Payload, server: Server, count: int) -> Operation:
    lines, read = payload.make(count), sql_get(payload, server, count)
    return Operation(
        lambda: _value(server, REPLACE_SQL, payload.encode(lines).decode()), lambda _: read.call() == lines
    )


def sql_look_up(payload: Payload, server: Server, count: int) -> Operation:
    sql_get(payload, server, count)
    statement = f"SELECT (lines #> '{payload.count_path}')::int FROM cart WHERE key = 'cart'"
    return Operation(lambda: _value(server, statement), lambda one: one == 1)


def sql_add_one(payload: Payload, server: Server, count: int) -> Operation:
    read, path = sql_look_up(payload, server, count), f"'{payload.count_path}'"
    changed = f"jsonb_set(lines, {path}, to_jsonb((lines #> {path})::int + 1))"
    statement = f"UPDATE cart SET lines = {changed} WHERE key = 'cart' RETURNING (lines #> {path})::int"
    return Operation(lambda: _value(server, statement), lambda result: 1 < result == read.call())


def sql_get_changed(payload: Payload, server: Server, count: int) -> Operation:
    return sql_get(payload, server, count)._replace(before=sql_add_one(payload, server, count).call)


def sql_add_one_and_get(payload: Payload, server: Server, count: int) -> Operation:
    change, read = sql_add_one(payload, server, count), sql_get(payload, server, count)
    return read._replace(call=lambda: change.call() and read.call())


@cache
def _insert_orders(server: Server, count: int) -> None:
    rows = f"SELECT to_char(n, 'FM00000'), 'customer' || n / 10, n FROM generate_series(0, {count - 1}) n"
    _database(server).execute(f"INSERT INTO orders {rows} ON CONFLICT DO NOTHING; ANALYZE orders")


def sql_add(server: Server, count: int) -> Operation:
    _insert_orders(server, count)
    return Operation(
        lambda: _value(server, ADD_SQL, "00001"),
        lambda cents: cents == _value(server, "SELECT cents FROM orders WHERE key = '00001'"),
    )


def sql_transact(server: Server, count: int) -> Operation:
    _insert_orders(server, count)

    def call() -> int:
        with _database(server).transaction():
            return len([_value(server, ADD_SQL, f"{number:05}") for number in range(count)])

    return Operation(call, lambda done: done == count)


@dataclasses.dataclass
class OrderRow:
    key: str
    customer: str
    cents: int


def sql_list(length: int | None, clauses: str, server: Server, count: int) -> Operation:
    return Operation(
        lambda: list(
            itertools.starmap(OrderRow, _database(server).execute(f"SELECT * FROM orders {clauses}").fetchall())
        ),
        lambda rows: len(rows) == (length or count),
        sql_add(server, count).call,
    )


def sql_get_order(server: Server, count: int) -> Operation:
    return sql_list(1, "WHERE key = '00007'", server, count)._replace(before=None)


def sql_list_as_json(length: int | None, clauses: str, server: Server, count: int) -> Operation:
    statement = f"SELECT json_agg(page)::text FROM (SELECT * FROM orders {clauses} LIMIT {count}) page"
    return Operation(
        lambda: _value(server, statement),
        lambda text: len(json.loads(text)) == (length or count),
        sql_add(server, count).call,
    )


def sql_count(server: Server, count: int) -> Operation:
    statement = "SELECT count(*) FROM orders"
    return Operation(lambda: _value(server, statement), lambda total: total == count, sql_add(server, count).call)


def plain_total(payload: Payload, servers: Servers, count: int) -> Operation:
    lines = payload.make(count)
    if payload is DICT:
        return Operation(lambda: sum(each for each in lines.values()), lambda total: total == count)
    return Operation(lambda: sum(line.count for line in lines), lambda total: total == count)


def validate_json(servers: Servers, count: int) -> Operation:
    data = MODELS.encode(MODELS.make(count))
    return Operation(lambda: MODELS.decode(data), lambda lines: len(lines) == count)


def encode_once(servers: Servers, count: int) -> Operation:
    lines = DATACLASSES.make(count)
    return Operation(lambda: msgspec.msgpack.encode(lines), lambda data: len(msgspec.msgpack.decode(data)) == count)


# --- The table ---------------------------------------------------------------------------------

QUERIES: dict[str, tuple[int | None, dict[str, Any], str]] = {
    "list": (None, {}, "ORDER BY key"),
    "first 10 objects": (10, {"limit": 10}, "ORDER BY key LIMIT 10"),
    "query by an index": (10, {"where": {"customer": "customer1"}}, "WHERE customer = 'customer1' ORDER BY key"),
    "top 10 by an index": (10, {"order_by": "-cents", "limit": 10}, "ORDER BY cents DESC LIMIT 10"),
    "query by two indexes": (
        10,
        {"where": {"customer": "customer1", "cents": {"gte": 0}}, "order_by": "-cents"},
        "WHERE customer = 'customer1' AND cents >= 0 ORDER BY cents DESC",
    ),
}
"""The length of each query's result, or None for all objects, with its options and its SQL."""
CART_FEATURES = (
    ("get", ITEMS, get_changed, sql_get_changed),
    ("call with a large argument", ITEMS, replace, sql_replace),
    ("call with a large result", ITEMS, return_contents, sql_get),
    ("read-only call", STORED_ITEMS, look_up, sql_look_up),
    ("small update", STORED_ITEMS, add_one, sql_add_one),
    ("update and watch", ITEMS, watch, sql_add_one_and_get),
)


def _postgres(build: Callable[[Server, int], Operation]) -> tuple[str, Side]:
    return "PostgreSQL", on_server("PostgreSQL", build)


def _client_rows(kind: str, is_async: bool) -> Iterator[Row]:
    def row(feature: str, input: Input, build: Any, reference: tuple[str, Side], *options: Any) -> Row:
        return Row(f"{kind} objects", feature, input, with_caller(NODE, is_async, build), *reference, *options)

    # Both clients share the code that encodes values, so the asyncio client runs only one kind.
    for payload in [DATACLASSES] if is_async else PAYLOADS:
        for feature, input, ours, theirs in CART_FEATURES:
            yield row(f"{feature}, {payload.name}", input, partial(ours, payload), _postgres(partial(theirs, payload)))
    yield row("get a small object", STORED_ORDERS, get_order, _postgres(sql_get_order))
    yield row("update an indexed field", STORED_ORDERS, add_to_order, _postgres(sql_add))
    yield row("transaction", moved(10, 200, "objects"), transact, _postgres(sql_transact))
    for feature, (length, query, clauses) in QUERIES.items():
        reference = _postgres(partial(sql_list, length, clauses))
        yield row(feature, STORED_ORDERS if length else ORDERS, partial(list_orders, length, query), reference)
    yield row("count", STORED_ORDERS, count_orders, _postgres(sql_count))
    yield row("eventual update", stored(100, 2000, "items"), view_tags, _postgres(partial(sql_add_one, DICT)))
    yield row("eventual get", ITEMS, get_tags, _postgres(partial(sql_get, DICT)))
    if is_async:
        return
    for payload in PAYLOADS:
        copy, plain = partial(total_of_copy, payload), ("plain object", partial(plain_total, payload))
        yield row(f"method on a copy, {payload.name}", ITEMS, copy, plain, Counted.CLIENT, 10)
    floor = "validate_json", validate_json
    yield row("decoding in get, pydantic", ITEMS, partial(get, MODELS), floor, Counted.CLIENT, 5)
    small = "10 items", with_caller(NODE, False, lambda caller, _: look_up(DICT, caller, 10, "small"))
    yield row(
        "node's part of a lookup, dict",
        stored(2000, 20_000, "items"),
        partial(look_up, DICT),
        small,
        Counted.SERVERS,
        4,
    )
    yield row(
        "small update against one encoding",
        moved(2000, 20_000, "items"),
        partial(add_one, DATACLASSES),
        ("msgspec", encode_once),
        Counted.BOTH,
        10,
    )


def _http_rows() -> Iterator[Row]:
    def row(feature: str, input: Input, build: Any, reference: Any) -> Row:
        return Row("objects over HTTP", feature, input, on_server(NODE, build), *_postgres(reference), Counted.SERVERS)

    for payload, path in zip(PAYLOADS, ("/dict_cart/cart", "/dataclass_cart/cart", "/model_cart/cart"), strict=True):
        yield row(f"get, {payload.name}", ITEMS, partial(http_get, payload, path), partial(sql_get_changed, payload))
        yield row(
            f"large argument, {payload.name}",
            ITEMS,
            partial(http_replace, payload, path),
            partial(sql_replace, payload),
        )
    yield row("update an indexed field", STORED_ORDERS, http_add, sql_add)
    by_customer = partial(sql_list_as_json, 10, QUERIES["query by an index"][2])
    yield row("query by an index", STORED_ORDERS, partial(http_list, "&customer=customer1", 10), by_customer)
    yield row(
        "list",
        moved(50, 1000, "objects"),
        partial(http_list, "", None),
        partial(sql_list_as_json, None, "ORDER BY key"),
    )


ROWS = [*(row for kind, is_async in INTERFACES.items() for row in _client_rows(kind, is_async)), *_http_rows()]

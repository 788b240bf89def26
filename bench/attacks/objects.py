"""Attacks on the HTTP port of the objects service."""

from __future__ import annotations

import threading
import urllib.request
from itertools import count

from attacks.connections import ConnectionSet
from attacks.http1 import constant_request, get, post, run_clients
from attacks.target import AttackTarget
from quorate.crdt.context import CausalContext
from quorate.objects.protocol.causal_token import ClientToken
from quorate.objects.protocol.slot_contexts import SlotContext

FIRST_PAGE = "/thing?limit=1000"


def hot_object(target: AttackTarget) -> None:
    """Call a method of the same object repeatedly from 2,000 clients."""
    run_clients(target, 2_000, constant_request(post("/thing/hot/add", {})))


def lists_of_all(target: AttackTarget) -> None:
    """List all 100,000 objects in pages of 1,000, repeatedly, from 20 clients."""

    def next_page(response: bytes) -> bytes:
        path = response[-200:].rpartition(b'"next":"')[2].partition(b'"')[0].decode() if response else ""
        return get(path or FIRST_PAGE)

    run_clients(target, 20, lambda number: next_page)


def lists_not_read(target: AttackTarget) -> None:
    """Pipeline 100 requests for 1,000 objects on each of 1,000 connections, and never read the responses."""
    target.wait_for_start()
    connections = ConnectionSet(target, 1_000)
    connections.broadcast(get(FIRST_PAGE) * 100)
    threading.Event().wait()


def bodies_in_halves(target: AttackTarget) -> None:
    """Send half of a 1 MB body on each of 2,000 connections."""
    target.wait_for_start()
    connections = ConnectionSet(target, 2_000)
    body = post("/thing/half/measure", {"numbers": [0] * 300_000})
    connections.broadcast(body[: len(body) // 2])
    threading.Event().wait()


def endless_heads(target: AttackTarget) -> None:
    """Send endless request headers on 200 connections."""
    target.wait_for_start()
    while True:
        connections = ConnectionSet(target, 200)
        connections.broadcast(b"GET / HTTP/1.1\r\nHost: localhost\r\n")
        for _ in range(100):
            connections.broadcast(b"x-more: and more\r\n" * 50)


def largest_arguments(target: AttackTarget) -> None:
    """Call a method with 1 MB of arguments from 100 clients, each on a different object."""
    numbers = list(range(140_000))
    run_clients(
        target, 100, lambda number: constant_request(post(f"/thing/{number}/measure", {"numbers": numbers}))(number)
    )


def largest_states(target: AttackTarget) -> None:
    """Update objects with 1 MB of state from 8 clients."""
    run_clients(target, 8, lambda number: constant_request(post(f"/thing/{number}/fill", {"size": 1_000_000}))(number))


def lists_of_large_states(target: AttackTarget) -> None:
    """List 200 objects with 1 MB of state each, from 8 clients."""
    for number in range(200):
        url, headers = f"http://{target.endpoint}/thing/large{number}/fill", {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url, b'{"size": 1000000}', headers)).close()
    run_clients(target, 8, constant_request(get(f"{FIRST_PAGE}&after=large")))


def methods_without_end(target: AttackTarget) -> None:
    """Call a method that never returns, from 8 clients."""
    run_clients(target, 8, lambda number: constant_request(post(f"/thing/{number}/hang", {}))(number))


def transactions_that_fight(target: AttackTarget) -> None:
    """Run conflicting transactions on the same ten objects from 200 clients."""
    run_clients(target, 200, constant_request(post("/add_to_all", {"keys": [f"{number:06}" for number in range(10)]})))


def largest_transactions(target: AttackTarget) -> None:
    """Run transactions that each update 1,000 objects, from 4 clients with disjoint objects."""

    def build_request(number: int) -> bytes:
        return post("/add_to_all", {"keys": [f"{number * 1_000 + i:06}" for i in range(1_000)]})

    run_clients(target, 4, lambda number: constant_request(build_request(number))(number))


def reminders(target: AttackTarget) -> None:
    """Make objects schedule 1,000 immediate calls per request, from 8 clients."""
    numbers = count()
    run_clients(target, 8, lambda _: lambda response: post(f"/thing/{next(numbers)}/remind", {"count": 1_000}))


def largest_session_tokens(target: AttackTarget) -> None:
    """Read with a session token of 800 characters that expands to 50,000 numbers, from 100 clients."""
    context = CausalContext(dict.fromkeys("abcdefgh", (0, 1)))
    token = ClientToken(contexts=tuple(SlotContext(2 * n, 2 * n + 1, context) for n in range(2_048)))
    run_clients(target, 100, constant_request(get("/thing/000000", f"quorate-token: {token}\r\n")))


ATTACKS = (
    hot_object,
    lists_of_all,
    lists_not_read,
    bodies_in_halves,
    endless_heads,
    largest_arguments,
    largest_states,
    lists_of_large_states,
    methods_without_end,
    transactions_that_fight,
    largest_transactions,
    reminders,
    largest_session_tokens,
)

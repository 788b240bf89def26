"""Tests that no Consul request does the product of two client-controlled sizes in one event loop callback.

The work of a callback is measured by the bytes that it reads from the store, so the tests do not depend on the clock.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from typing import Any, TypeVar
from urllib.parse import quote

import dns.message
import pytest

from quorate.common.runtime.memory import RESPONSES
from quorate.common.runtime.scheduler import Priority
from quorate.services.consul import filters
from quorate.services.consul.api import blocking, kv, request
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.dns.service import DnsService
from quorate.services.consul.store import catalog
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from quorate.services.consul.store.state import State, encode
from quorate.services.consul.store.store import ConsulStore
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster, Reply

T = TypeVar("T")

ROWS = 40
PADDING = "x" * 100_000
MAX_CALLBACK_BYTES = 2 << 20
"""This is half the size of the rows of each kind in `large_rows`."""


def run_in_steps(cluster: ConsulCluster, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on node 0, and check that no event loop iteration reads too much."""
    table, scheduler = cluster.store(0).table, cluster.frontend(0).backend.config.scheduler
    counts, schedule = [table.read_bytes], scheduler._schedule

    def record() -> None:
        counts.append(table.read_bytes)
        schedule()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(scheduler, "_schedule", record)  # This runs at least once in each iteration that has jobs.
        result = cluster.run(0, coroutine)
    counts.append(table.read_bytes)
    assert max(map(int.__sub__, counts[1:], counts, strict=False)) < MAX_CALLBACK_BYTES
    return result


@pytest.fixture(scope="module")
def large_rows() -> ConsulCluster:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    for number in range(ROWS):
        check = {"Name": f"c{number}", "TTL": "1h", "Status": "passing", "Notes": PADDING}
        assert cluster.put("/v1/agent/check/register", check).status == 200
        service = {"Name": "wide", "ID": f"wide{number}", "Tags": [PADDING]}
        assert cluster.put("/v1/agent/service/register", service).status == 200
        assert cluster.put(f"/v1/kv/key/{number}", PADDING.encode()).status == 200
    assert cluster.put("/v1/agent/service/register", {"Name": "web"}).status == 200
    return cluster


@pytest.mark.parametrize(
    ("path", "min_bytes"),
    [
        ("health/service/web", ROWS * len(PADDING)),
        ("health/service/wide?tag=missing", 2),
        ("health/checks/wide", 2),
        ("health/state/critical", 2),
        ("health/node/node-0?pretty", ROWS * len(PADDING)),
        ("catalog/service/wide", ROWS * len(PADDING)),
        ("catalog/services", len(PADDING)),
        ("catalog/node/node-0", ROWS * len(PADDING)),
        ("agent/services", ROWS * len(PADDING)),
        ("agent/checks", ROWS * len(PADDING)),
        ("agent/health/service/id/web", ROWS * len(PADDING)),
        ("agent/health/service/name/web", ROWS * len(PADDING)),
        ("agent/members", 100),
        ("agent/self", 100),
    ],
)
def test_few_large_rows_are_listed_in_steps(large_rows: ConsulCluster, path: str, min_bytes: int) -> None:
    reply = run_in_steps(large_rows, large_rows.call("GET", f"/v1/{path}"))
    assert reply.status == 200 and len(reply.body) >= min_bytes and reply.json is not None
    assert large_rows.frontend(0).backend.config.memory.for_use(RESPONSES).used_bytes == 0


def test_large_read_only_transactions_run_in_steps_and_do_not_share_results(large_rows: ConsulCluster) -> None:
    async def read_both() -> list[Reply]:
        trees = [[{"KV": {"Verb": "get-tree", "Key": key}}] for key in ("key/", "key/1", "key/2")]
        return await asyncio.gather(*(large_rows.call("PUT", "/v1/txn", operations) for operations in trees))

    replies = run_in_steps(large_rows, read_both())
    assert [reply.json["Results"][-1]["KV"]["Key"] for reply in replies] == ["key/9", "key/19", "key/29"]


def test_write_that_visits_large_rows_is_applied_in_steps() -> None:
    store, node = ConsulStore(), Node("n")
    services = [Service("n", str(number), "web", (PADDING,)) for number in range(ROWS)]
    commands = [catalog.Register(node, service) for service in services]
    for command in [*commands, catalog.Register(node, checks=(Check("n", "c"),))]:
        results = None
        while not results:
            start_bytes = store.table.read_bytes
            results = store.apply([encode(command)], 0)
            assert store.table.read_bytes - start_bytes < MAX_CALLBACK_BYTES


def test_dns_lookup_yields_after_each_check(large_rows: ConsulCluster) -> None:
    query = dns.message.make_query("web.service.consul", "A").to_wire()
    service = large_rows.frontend(0).backend.component(DnsService)
    table, steps = large_rows.store(0).table, service.answer(query, True, service.settings, ALLOW_ALL)
    counts = [table.read_bytes, *(table.read_bytes for _ in steps)]
    assert len(counts) > ROWS and max(map(int.__sub__, counts[1:], counts, strict=False)) < 2 * len(PADDING)


def test_node_checks_of_one_registration_visit_its_services_once(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, node = ConsulCluster(node_count=1), {"Node": "n", "Address": "a"}
    cluster.sleep(1)
    cluster.put("/v1/catalog/register", node | {"Service": {"Service": "web"}})
    index, touch, visits = cluster.get("/v1/health/service/web").index, catalog._touch_services, list[object]()

    def record(*arguments: Any) -> Any:
        visits.append(arguments)
        return touch(*arguments)

    monkeypatch.setattr(catalog, "_touch_services", record)
    cluster.put("/v1/catalog/register", node | {"Checks": [{"Name": str(number)} for number in range(100)]})
    assert len(visits) == 1 and cluster.get("/v1/health/service/web").index > index


def test_members_do_not_depend_on_other_instances_of_the_consul_service() -> None:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    body = {"Address": "a", "Service": {"Service": "consul", "Tags": [PADDING]}}
    for number in range(5):
        cluster.put("/v1/catalog/register", body | {"Node": f"n{number}"})
    start_bytes = cluster.store(0).table.read_bytes
    assert [member["Name"] for member in cluster.get("/v1/agent/members").json] == ["node-0"]
    assert cluster.store(0).table.read_bytes - start_bytes < len(PADDING)


def test_repeated_tags_are_not_compared_with_every_tag(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, tags, calls = ConsulCluster(node_count=1), [f"T{number}" for number in range(300)], list[str]()
    cluster.sleep(1)
    cluster.put("/v1/agent/service/register", {"Name": "web", "Tags": tags})
    monkeypatch.setattr(catalog.rows, "fold_case", lambda name: calls.append(name) or name.lower())  # type: ignore[attr-defined, func-returns-value]
    query = "&".join(f"tag={tag.lower()}" for tag in tags)
    assert len(cluster.get(f"/v1/health/service/web?{query}").json) == 1
    assert len(calls) < 10 * len(tags)
    assert cluster.get(f"/v1/health/service/web?{query}&tag=other").json == []


def test_credentials_are_checked_before_filters_and_large_bodies(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = secured_cluster(node_count=1)
    reader = {"x-consul-token": create_token(cluster, {"service_prefix": {"": {"policy": "read"}}})["SecretID"]}
    large = {"Name": "web", "Tags": ["tag"] * 1_000}
    assert cluster.put("/v1/agent/service/register", large, headers=ROOT).status == 200
    assert cluster.get("/v1/catalog/nodes?filter=(").status == 500
    monkeypatch.setattr(filters, "_tokenize", None)
    monkeypatch.setattr(request, "decode_body", None)
    assert cluster.get("/v1/catalog/nodes?filter=(", headers={"x-consul-token": "wrong"}).status == 403
    for headers in ({}, reader):
        assert cluster.put("/v1/agent/service/register", large, headers=headers).status == 403


@pytest.mark.integration
def test_large_snapshot_is_not_buffered_without_the_permission_to_restore_it() -> None:
    cluster = secured_cluster(node_count=1)
    frontend, rng = cluster.frontend(0), random.Random(0)
    for key in "abc":
        cluster.put(f"/v1/kv/{key}", rng.randbytes(500_000), headers=ROOT)
    archive = cluster.get("/v1/snapshot", headers=ROOT).body

    async def upload(token: str, sent_bytes: int) -> bytes:
        reader, writer = await asyncio.open_connection(frontend.backend.config.host, frontend.port)
        head = f"PUT /v1/snapshot?token={token} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(archive)}\r\n\r\n"
        writer.write(head.encode() + archive[:sent_bytes])
        return (await reader.readline())[9:12]

    assert cluster.run(0, upload("", frontend.server.options.max_body_bytes + 1)) == b"403"
    assert cluster.run(0, upload(ROOT["x-consul-token"], len(archive))) == b"200"


@pytest.mark.parametrize("pattern", ["(?i)" + r"\PL|" * 100, "a{0,1000}" * 50, r"\\" + r"\pL" * 100, "(a?)" * 1_300])
def test_costly_pattern_is_refused_before_it_is_compiled(pattern: str) -> None:
    with pytest.raises(filters.FilterError, match="fewer repetitions"):
        filters.compile_pattern(pattern)


def test_ordinary_pattern_is_accepted() -> None:
    assert filters.compile_pattern(r"(?i)^\p{Greek}+-\d{1,3}\x{2000}?\\p[a-z]{0,63}$")("αβ-12\\pa")


def test_work_of_terms_and_list_elements_is_bounded_for_each_item() -> None:
    matches = filters.compile_filter(" or ".join(['"x" in Checks.ServiceTags'] * 60), filters.SERVICE_HEALTH)
    assert not matches({"Checks": [{"ServiceTags": ["a"] * 20}] * 256})
    with pytest.raises(filters.FilterError, match="too large"):
        matches({"Checks": [{"ServiceTags": ["a"] * 9_000}] * 256})


def test_event_filter_does_not_search_a_huge_tag_with_a_large_pattern(large_rows: ConsulCluster) -> None:
    assert large_rows.put("/v1/event/fire/a?service=wide&tag=y").status == 200
    reply = large_rows.put("/v1/event/fire/a?service=wide&tag=" + quote("x[xy]{900}z"))
    assert reply.status == 500 and "too long" in reply.text


def test_large_bodies_are_decoded_in_separate_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, iterations, decode = ConsulCluster(node_count=1), list[int](), request.decode_body  # type: ignore[attr-defined]
    scheduler, count = cluster.frontend(0).backend.config.scheduler, 0

    def record(*arguments: Any) -> Any:
        iterations.append(count)
        return decode(*arguments)

    async def send() -> None:
        nonlocal count
        body = {"Tags": ["tag"] * 5_000}
        replies = asyncio.gather(*(cluster.call("PUT", "/v1/agent/service/register", body) for _ in range(10)))
        while not replies.done():
            await scheduler.turn(Priority.CONTROL)
            count += 1

    monkeypatch.setattr(request, "decode_body", record)
    cluster.run(0, send())
    assert len(iterations) == 10 and len(set(iterations)) >= 5


def test_scans_of_one_token_do_not_delay_those_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, build = secured_cluster(node_count=1), kv._list

    def build_forever_if_anonymous(caller: Any, *arguments: Any) -> Any:
        while not caller.token:
            yield 1_000
        return (yield from build(caller, *arguments))

    async def list_during_flood() -> Reply:
        flood = [asyncio.create_task(cluster.call("GET", f"/v1/kv/{number}?keys")) for number in range(20)]
        reply = await asyncio.wait_for(cluster.call("GET", "/v1/kv/?keys", headers=ROOT), 0.05)
        assert not any(task.done() for task in flood)
        return reply

    monkeypatch.setattr(kv, "MAX_INLINE_ROWS", -1)
    monkeypatch.setattr(kv, "_list", build_forever_if_anonymous)
    assert cluster.run(0, list_during_flood()).status == 200


def test_queries_on_long_prefixes_share_one_lookup_and_still_wake() -> None:
    cluster, stem = ConsulCluster(node_count=1), "a" * blocking.MAX_INDEXED_PREFIX_BYTES
    cluster.sleep(1)
    index = cluster.store(0).index
    queries = [cluster.start_get(f"/v1/kv/{stem}{'b' * length}?keys&index={index}") for length in range(3)]
    assert len(cluster.frontend(0).backend.component(blocking.BlockingQueries)._prefix_lengths) == 1
    cluster.put(f"/v1/kv/{stem}b")
    cluster.sleep(0.1)
    assert [query.done() for query in queries] == [True, True, False]


def test_view_scans_any_range_as_it_was() -> None:
    state = State()
    for key in (b"a1", b"a2", b"a3", b"b1"):
        state.put(key, b"old")

    def build(_: View) -> Any:
        yield 1
        return Found(None, 1)

    view = View(state, Scan((b"b",), build, (b"a",)))
    state.on_change = lambda key, row: view.on_row_change(state, key, row)
    state.delete(b"a1")
    state.put(b"a2", b"new")
    state.put(b"a4", b"new")
    rows = view.scan(b"a")
    assert next(rows)[::2] == (b"a1", b"old")
    state.delete(b"a3")
    assert [row[::2] for row in rows] == [(b"a2", b"old"), (b"a3", b"old")]
    assert not view.is_outdated(state)
    state.delete(b"b1")
    assert view.is_outdated(state)

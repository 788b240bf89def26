"""Tests for eventually consistent classes through HTTP, the Python clients and the console's data browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from typing import Any, TypeVar
from unittest.mock import Mock

import pytest

import quorate
from quorate import crdt
from quorate.client.objects.errors import parse_problem
from quorate.crdt.context import CausalContext
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.net.http1.messages import HandlerResult, Request
from quorate.objects.protocol.causal_token import MAX_CONTEXTS_CHARS, ClientToken, parse_client_token
from quorate.objects.protocol.messages import Catalogue
from quorate.objects.protocol.session_token import SessionToken
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.objects.eventual.requests import EventualResult, outcome_unknown
from quorate.services.objects.http.common import CallOptions, RequestToken
from quorate.services.objects.http.large_tokens import MAX_IN_FLIGHT_PER_CLIENT
from quorate.services.objects.http.listener import HttpListener
from quorate.simulation.harness.cluster import node_host
from tests.support.console import show_and_delete
from tests.support.objects_cluster import Cell, ObjectsCluster, move

T = TypeVar("T")


class Cart(quorate.EventualObject, allow_delete=True):
    """A sample eventually consistent object."""

    items: crdt.Set[str]
    views: crdt.Counter
    notes: crdt.Map[str, crdt.Register[int]]

    def add(self, item: str) -> list[str]:
        self.items.add(item)
        return sorted(self.items)

    def view(self) -> int:
        self.views.increment()
        self.notes["last"].set(self.views.value)
        return self.views.value

    def swell(self) -> None:
        self.items.add("x" * (1 << 20))


class Ballot(quorate.EventualObject, allow_read=False, allow_list=False, allow_delete=False):
    """An object that callers can use only through its methods."""

    votes: crdt.Counter


class Listener(HttpListener):
    """An HTTP listener that records the requests for carts, and can lose a response."""

    def __init__(self, site: Site, node: int) -> None:
        self.site, self.node = site, node
        super().__init__(site.cluster.frontend(node), FrontendConfig(node_host(node), 8000))

    def _node_urls(self) -> dict[int, str]:
        return self.site.urls

    def _handle_request(
        self,
        request: Request,
        found: Catalogue | None = None,
        batch: CallOptions | None = None,
        token: RequestToken | None = None,
    ) -> HandlerResult:
        response = super()._handle_request(request, found, batch, token)
        if request.path.startswith("/cart"):
            self.site.requests.append((self.node, request))
            if self.site.loses_next_response:
                self.site.loses_next_response = False
                reset = self.site.cluster.simulation.network.reset
                asyncio.get_running_loop().call_soon(reset, node_host(self.node), "client")
        return response


class Site:
    """A simulated cluster with HTTP listeners, and a machine for clients that can reach every node."""

    def __init__(self, node_count: int = 3) -> None:
        self.cluster = ObjectsCluster(served=(Cart, Ballot, Cell, move), node_count=node_count)
        self.urls = {node: f"http://{node_host(node)}:8000" for node in range(node_count)}
        self.requests: list[tuple[int, Request]] = []
        self.loses_next_response = False
        self.machine = self.cluster.simulation.boot("client")
        self.cluster.wait_until(lambda: all(self.cluster.frontend(node).catalogue for node in self.urls))
        for node in self.urls:
            self.cluster.run(node, self._listen(node))

    async def _listen(self, node: int) -> None:
        listener = Listener(self, node)
        await listener.start()
        await listener.open()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.cluster.simulation.run(self.machine, coroutine)

    def send(self, node: int, line: str, body: object = None, key: str = "", **options: str) -> ClientResponse:
        """Send a request such as `GET /cart`. `key` is the idempotency key, and `options` are `quorate-` headers."""
        headers = {f"quorate-{name.replace('_', '-')}": value for name, value in options.items()}
        headers |= {"content-type": "application/json", **({"idempotency-key": key} if key else {})}
        method, path = line.split()
        data = b"" if body is None else json.dumps(body).encode()
        return self.run(HttpClient(node_host(node), 8000).request(method, path, headers, data))

    def isolate(self, node: int) -> None:
        for source, target in permutations(self.urls, 2):
            if node in (source, target):
                self.cluster.simulation.network.cut(node_host(source), node_host(target))
        self.cluster.sleep(3)

    def receivers(self) -> list[int]:
        """Return the nodes that have received requests since the last call."""
        requests, self.requests = self.requests, []
        return [node for node, _ in requests]


@pytest.fixture(scope="module")
def healthy() -> Site:
    return Site()


def body_of(response: ClientResponse) -> Any:
    return json.loads(response.body)


# --- HTTP --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", ["one", "eventual", "session", "quorum", "all"])
def test_every_operation_reports_its_level(healthy: Site, level: str) -> None:
    path = f"/cart/{level}"
    responses = [
        healthy.send(1, f"POST {path}/add", {"item": "tea"}, consistency=level),
        healthy.send(1, f"GET {path}", consistency=level),
        healthy.send(1, f"GET /cart?after={level[:-1]}&limit=1", consistency=level),
        healthy.send(1, f"DELETE {path}", consistency=level),
        healthy.send(1, f"GET {path}", consistency=level),
    ]
    assert {response.headers["quorate-consistency"] for response in responses} == {level.replace("eventual", "one")}
    added, read, page, deleted, missing = map(body_of, responses)
    assert (added, read, deleted) == (["tea"], {"items": ["tea"], "views": 0, "notes": {}}, True)
    assert page["objects"] == [
        {"key": level, "revision": int(responses[1].headers["etag"].strip('"')), "version": 1, "state": read}
    ]
    assert missing["items"] == [] and "etag" not in responses[4].headers


@pytest.mark.parametrize(
    ("line", "options", "status", "detail"),
    [
        ("GET /cart/a", {"consistency": "strong"}, 400, "use one, quorum, all or session"),
        ("GET /cart", {"consistency": "bounded; max-age=1"}, 400, "use one, quorum, all or session"),
        ("POST /cart/a/view", {"consistency": "strong"}, 400, "use one, quorum, all or session"),
        ("GET /cell/a", {"consistency": "one"}, 400, "cell is strongly consistent"),
        ("POST /cell/a/count", {"consistency": "quorum"}, 400, "cell is strongly consistent"),
        ("DELETE /cell/a", {"consistency": "all"}, 400, "cell is strongly consistent"),
        ("POST /move", {"consistency": "all"}, 400, "move is strongly consistent"),
        ("POST /cart/a/view", {"key": "k"}, 400, "would run twice"),
        ("DELETE /cart/a", {"key": "k", "attempt": "2"}, 400, "would run twice"),
        ("GET /cart/a", {"token": "0~a~5-1.0-1"}, 400, "the token from a previous response"),
        ("GET /cart/a", {"token": "0~" + "a" * (MAX_CONTEXTS_CHARS + 1)}, 400, "start a new session"),
        ("GET /cart?limit=0", {}, 400, "limit=0"),
        ("POST /cart/a/add", {}, 400, "item"),
        ("POST /cart/a/missing", {}, 404, "available: add"),
        ("POST /cart/a/swell", {}, 413, "limit"),
        ("GET /ballot/a", {}, 403, "does not allow"),
        ("GET /ballot", {}, 403, "does not allow"),
        ("DELETE /ballot/a", {}, 403, "does not allow"),
    ],
)
def test_bad_request_is_explained(healthy: Site, line: str, options: dict[str, str], status: int, detail: str) -> None:
    response = healthy.send(0, line, **options)
    assert response.status == status and detail in body_of(response)["detail"]
    assert "etag" not in healthy.send(0, "GET /cart/a").headers


def test_requests_are_authenticated_and_audited(healthy: Site) -> None:
    sink = Mock(logs_reads=True, logs_writes=True)

    async def scenario() -> None:
        config = FrontendConfig(node_host(0), 8001, audit=sink)
        listener = HttpListener(healthy.cluster.frontend(0), config, {"sesame": "ann"}.get)
        await listener.start()
        await listener.open()
        for token, status in (("guess", 401), ("sesame", 200)):
            headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
            response = await HttpClient(node_host(0), 8001).request("POST", "/cart/audited/view", headers)
            assert response.status == status
        await listener.stop()

    healthy.cluster.run(0, scenario())
    assert sink.record_denial.call_count == 1
    assert [call.args[3:] for call in sink.record.call_args_list] == [("POST /cart/audited/view", None, "ok")]


def test_one_token_covers_both_models(healthy: Site) -> None:
    first = healthy.send(0, "POST /cart/both/view", key="k", attempt="1").headers["quorate-token"]
    second = healthy.send(1, "POST /cell/both/add", {"n": 1}, token=first).headers["quorate-token"]
    token = parse_client_token(second)
    assert token.contexts and token.contexts == parse_client_token(first).contexts and token.strong.indexes
    for line in ("GET /cart/both", "GET /cart", "GET /cell/both", "GET /cell", "DELETE /cell/both"):
        response = healthy.send(2, line, token=second, consistency="session")
        later = parse_client_token(response.headers["quorate-token"])
        assert later.contexts and later.strong.index_of(0) >= token.strong.index_of(0)


def test_lost_session_returns_a_token_for_a_new_one(healthy: Site) -> None:
    lost = "1~wiped~0-16384.0-5"
    assert healthy.send(0, "GET /cart/lost", token=lost, consistency="one").status == 200
    response = healthy.send(0, "POST /cart/lost/view", token=lost)
    assert (response.status, body_of(response)["code"], response.headers["quorate-token"]) == (410, "session_lost", "1")
    assert body_of(healthy.send(0, "POST /cart/lost/view", token="1")) == 1


def test_list_reports_a_lost_session(healthy: Site) -> None:
    response = healthy.send(0, "GET /cart", token="1~wiped~0-16384.0-5")
    assert (response.status, body_of(response)["code"], response.headers["quorate-token"]) == (410, "session_lost", "1")


@pytest.mark.integration
def test_isolated_node_serves_only_what_it_can_guarantee() -> None:
    site = Site()
    site.isolate(0)
    assert site.send(0, "GET /cell/a", require_leader="true").status == 503
    assert body_of(site.send(0, "POST /cart/a/view", require_leader="true")) == 1
    token = site.send(1, "POST /cart/a/view", consistency="quorum").headers["quorate-token"]
    for line in ("POST /cart/a/view", "GET /cart/a", "GET /cart", "DELETE /cart/a"):
        for options in ({"consistency": "quorum"}, {"token": token}):
            response = site.send(0, line, timeout="0.5", **options)
            assert response.status == 503 and body_of(response)["detail"].startswith("not executed"), (line, options)
    assert body_of(site.send(0, "GET /cart/a", token=token, consistency="one"))["views"] == 1


# --- clients -----------------------------------------------------------------------------------------------


def test_blocking_client_works_with_the_test_server() -> None:
    with quorate.Server(objects=[Cart, Cell]) as server, quorate.Objects(server.objects) as shop:
        assert shop.call(Cart.add, "ann", "tea") == ["tea"]
        assert shop.call_with("all", Cart.view, "ann") == 1
        cart = shop.get(Cart, "ann", consistency="session")
        assert (cart.key, {*cart.items}, cart.views.value, cart.notes["last"].value) == ("ann", {"tea"}, 1, 1)
        assert [cart.key for cart in shop.list(Cart)] == ["ann"]
        shop.delete(Cart, "ann", consistency="quorum")
        assert not shop.get(Cart, "ann").items
        with pytest.raises(quorate.InvalidCommand, match="cart is eventually consistent"):
            shop.get(Cart, "ann", consistency="strong")
        with pytest.raises(quorate.InvalidCommand, match="not an EventualObject"):
            shop.call_with("quorum", Cell.count, "a")
    with pytest.raises(ValueError, match="expected one, session, quorum or all"):
        quorate.Objects(eventual_consistency="strong")  # type: ignore[arg-type]


@pytest.mark.integration
def test_client_stays_on_an_isolated_node_unless_it_needs_more() -> None:
    site = Site()
    site.isolate(0)
    client = quorate.AsyncObjects([*site.urls.values()])
    site.run(client.get(Cell, "a"))  # moves strong requests to another node
    assert site.run(client.call(Cart.view, "a")) == site.run(client.get(Cart, "a")).views.value == 1
    assert all("quorate-token" not in request.headers for _, request in site.requests)
    assert site.receivers() == [0, 0]
    assert site.run(client.call_with("quorum", Cart.view, "b")) == 1
    assert site.receivers() == [1]
    assert site.run(client.get(Cart, "b", consistency="quorum")).views.value == 1
    assert site.receivers() == [1]
    assert site.run(client.get(Cart, "b")).views.value == 0
    with pytest.raises(quorate.Unavailable, match="not executed"):
        site.run(client.call_with("all", Cart.view, "b"))
    site.cluster.nodes.kill(0)
    site.cluster.sleep(0.5)
    assert site.run(client.call(Cart.view, "b")) == 2
    with pytest.raises(quorate.Unavailable):  # The only replica of the first write is down.
        site.run(client.get(Cart, "a", consistency="session"))
    with pytest.raises(quorate.Unavailable):  # The token covers the whole shard.
        site.run(client.get(Cart, "unrelated", consistency="session"))


@pytest.mark.integration
def test_idle_node_of_a_sharded_cluster_tells_probes_that_it_is_cut_off() -> None:
    site = Site()
    site.cluster.reshard(2)
    site.isolate(0)
    assert [site.send(node, "GET /-/nodes", require_leader="true").status for node in (0, 1)] == [503, 200]


@pytest.mark.integration
def test_client_sends_no_write_to_a_node_that_has_stopped_responding() -> None:
    site = Site()
    idle, busy, new = (quorate.AsyncObjects([*site.urls.values()]) for _ in range(3))
    site.run(idle.call(Cart.view, "a"))
    site.cluster.sleep(1.5)
    site.run(busy.call(Cart.view, "a"))
    site.cluster.sleep(0.2)
    for node in (0, 1):
        site.cluster.simulation.machines[node_host(node)].pause()
    with pytest.raises(quorate.OutcomeUnknown):  # This client cannot know yet that node 0 is frozen.
        site.run(busy.call(Cart.view, "a"))
    assert [site.run(client.call(Cart.view, "a")) for client in (idle, busy, new)] == [3, 4, 5]


def test_client_resends_a_read_but_never_a_write(healthy: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ms = healthy.cluster.time_ms()
    monkeypatch.setattr("quorate.client.objects.sender.RequestSender._now_ms", lambda _: now_ms)
    client = quorate.AsyncObjects([*healthy.urls.values()])

    def view(self: object) -> None: ...

    stub = type("Cart", (quorate.Object,), {"view": view})  # declares the wrong model
    for method in (Cart.view, vars(stub)["view"]):
        healthy.loses_next_response = True
        with pytest.raises(quorate.OutcomeUnknown, match="was not sent again"):
            healthy.run(client.call(method, "once"))
    healthy.cluster.sleep(0.5)
    healthy.loses_next_response = True
    assert healthy.run(client.get(Cart, "once")).views.value == 2


def test_client_does_not_resend_after_a_gateway_timeout(healthy: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    result = EventualResult(problem=outcome_unknown("too few replicas confirmed"))
    monkeypatch.setattr(healthy.cluster.frontend(0).eventual, "submit_call", lambda *args: args[-1](result))
    healthy.receivers()
    with pytest.raises(quorate.OutcomeUnknown, match="too few replicas confirmed"):
        healthy.run(quorate.AsyncObjects([*healthy.urls.values()]).call_with("all", Cart.view, "late"))
    assert healthy.receivers() == [0]


def test_client_reports_a_lost_session_once(healthy: Site, caplog: pytest.LogCaptureFixture) -> None:
    client = quorate.AsyncObjects(healthy.urls[0], eventual_consistency="session")
    client._sender._causal_session.observe(parse_client_token("0~wiped~0-16384.0-5").contexts)
    with pytest.raises(quorate.SessionLost):
        healthy.run(client.call(Cart.view, "again"))
    assert caplog.text.count("continuing in a new session") == 1
    assert healthy.run(client.call(Cart.view, "again")) == 1
    assert healthy.run(client.get(Cart, "again", consistency="quorum")).views.value == 1
    assert "~" in healthy.requests[-1][1].headers["quorate-token"]


def restore(site: Site) -> None:
    site.cluster.sleep(1)
    for node in site.urls:
        site.cluster.shard(node, 0).store.prepare_restore(1000)


def test_only_the_report_of_a_loss_renews_a_strong_session() -> None:
    site = Site()
    site.send(0, "POST /cart/a/view")
    token = site.send(0, "GET /cart/a", token="1").headers["quorate-token"]
    restore(site)
    for node in site.urls:
        token = site.send(node, "DELETE /cell/b", token=token).headers["quorate-token"]
        for line in ("GET /cell", "GET /cell/a"):
            response = site.send(node, line, token=token, consistency="session")
            renewed = response.headers["quorate-token"]
            assert (response.status, site.send(node, line, token=renewed, consistency="session").status) == (410, 200)
            assert parse_client_token(renewed).contexts == parse_client_token(token).contexts != ()


def test_each_task_of_a_client_learns_of_a_lost_strong_session() -> None:
    site = Site()
    client = quorate.AsyncObjects(site.urls[0])
    site.run(client.get(Cell, "a"))
    restore(site)

    async def count_errors(turn: asyncio.Lock) -> int:
        count = 0
        async with turn:
            for _ in range(3):
                try:
                    await client.get(Cell, "a", consistency="session")
                except quorate.SessionLost:
                    count += 1
        return count

    async def read_in_turn() -> list[int]:
        turn = asyncio.Lock()
        return await asyncio.gather(*[count_errors(turn) for _ in range(3)])

    assert site.run(read_in_turn()) == [1, 1, 1]
    assert site.run(read_in_turn()) == [0, 0, 0]


@pytest.mark.integration
def test_each_thread_of_a_client_learns_of_a_lost_causal_session() -> None:
    with (
        quorate.Server(objects=[Cart]) as server,
        quorate.Objects(server.objects, eventual_consistency="session") as client,
        ThreadPoolExecutor(1) as other,
    ):
        assert other.submit(client.call, Cart.view, "ann").result() == 1
        client._wrapped._sender._causal_session.observe(parse_client_token("0~wiped~0-16384.0-5").contexts)
        with pytest.raises(quorate.SessionLost):
            client.get(Cart, "ann")
        assert client.call(Cart.view, "ann") == 2
        with pytest.raises(quorate.SessionLost):
            other.submit(client.call, Cart.view, "ann").result()
        assert other.submit(client.call, Cart.view, "ann").result() == 3


def test_client_continues_after_each_loss_of_a_strong_session(caplog: pytest.LogCaptureFixture) -> None:
    site = Site()
    client = quorate.AsyncObjects(site.urls[0])
    sender = client._sender

    async def read_concurrently() -> list[bool]:
        reads = [client.get(Cell, key, consistency="session") for key in "abcd"]
        return [isinstance(each, quorate.SessionLost) for each in await asyncio.gather(*reads, return_exceptions=True)]

    for loss_count in (1, 2):
        site.run(client.get(Cell, "a"))
        late_response = site.send(0, "GET /cell/a")
        restore(site)
        site.run(client.get(Cell, "a"))
        assert all(site.run(read_concurrently()))
        sender._learn(
            sender._nodes.failover.nodes[0],
            ClientResponse(200, {"quorate-token": late_response.headers["quorate-token"]}, b""),
            None,
        )
        site.run(client.get(Cell, "a", consistency="session"))
        assert caplog.text.count("continuing in a new session") == loss_count


def test_renewed_token_still_covers_the_other_shards() -> None:
    assert str(parse_client_token("v3.0-17.5-204").strong.renewed(900)) == "e900.v3.0-17.5-204"


@pytest.fixture
def aged() -> Site:
    """A cluster in which the former replicas of cart `a` or of cart `b` fit in a token, but not those of both."""
    site = Site(node_count=1)
    for key in "ab":
        context = CausalContext({f"{key}{number:060}": (0, SEALED) for number in range(100)})
        site.cluster.frontend(0).eventual.table.contexts.add(SlotContext(key_slot(key), key_slot(key) + 1, context))
    return site


def test_write_that_overflows_the_token_succeeds_and_ends_the_session(aged: Site) -> None:
    token = "0"
    for line, level in ("POST /cart/a/view", "session"), ("POST /cart/b/view", "session"), ("GET /cart/a", "one"):
        response = aged.send(0, line, token=token, consistency=level)
        token = response.headers["quorate-token"]
        assert response.status == 200 and len(token) < MAX_CONTEXTS_CHARS
    token = aged.send(0, "GET /cell", token=token, consistency="session").headers["quorate-token"]
    for line, level in ("POST /cart/b/view", "session"), ("DELETE /cart/b", "quorum"), ("GET /cart", "all"):
        response = aged.send(0, line, token=token, consistency=level)
        assert (response.status, parse_problem(response).error) == (400, "SessionTooLarge")
    assert body_of(aged.send(0, "POST /cart/b/view", token=token.partition("~")[0])) == 2


def test_client_keeps_its_session_for_single_objects_after_an_overflow(aged: Site) -> None:
    client = quorate.AsyncObjects(aged.urls[0], eventual_consistency="session")

    async def scenario() -> None:
        for key in "abc":  # At first the response's token is too large, and in the end that of the request.
            assert await client.call(Cart.view, key) == 1
            with pytest.raises(quorate.InvalidCommand, match="list without a session"):
                await anext(client.list(Cart))
        with pytest.raises(quorate.InvalidCommand, match="separate client"):
            await anext(client.list(Cart, consistency="one"))
        assert await client.call(Cart.view, "a") == 2

    aged.run(scenario())
    assert aged.cluster.frontend(0).eventual.table.replica_id in aged.requests[-1][1].headers["quorate-token"]


def test_every_caller_learns_that_the_session_has_overflowed(aged: Site) -> None:
    client = quorate.AsyncObjects(aged.urls[0])
    aged.run(client.page(Cart))
    for _ in range(2):
        with pytest.raises(quorate.InvalidCommand, match="a new client"):
            aged.run(client.get(Cart, "a", consistency="session"))
    assert aged.run(client.call(Cart.view, "a")) == 1


@pytest.mark.parametrize(("status", "body"), [(431, b""), (400, b"<center>Request Header Or Cookie Too Large")])
def test_header_limit_of_a_proxy_is_not_an_outage(status: int, body: bytes) -> None:
    problem = parse_problem(Mock(status=status, body=body))
    assert problem.code == "invalid" and "raise the proxy's limit" in problem.detail


@pytest.mark.integration
def test_client_learns_where_the_replicas_are() -> None:
    site = Site(node_count=4)
    site.cluster.reshard(4, 3)
    site.cluster.sleep(2)
    client, keys = quorate.AsyncObjects(site.urls[0]), [str(number) for number in range(12)]
    for count in (1, 2, 3):
        site.receivers()
        assert [site.run(client.call(Cart.view, key)) for key in keys] == [count] * len(keys)
        site.cluster.sleep(1.1)
    holders = [site.cluster.replicas(site.cluster.frontend(0).locator.owner(key_slot(key))) for key in keys]
    assert any(0 not in nodes for nodes in holders)
    for receiver, nodes in zip(site.receivers(), holders, strict=True):
        assert receiver in nodes and (receiver == 0 or 0 not in nodes)
    page = body_of(site.send(0, "GET /cart", token=str(client._sender._causal_session.token(None))))
    assert [item["key"] for item in page["objects"]] == sorted(keys)


# --- console -----------------------------------------------------------------------------------------------


def test_data_browser_lists_finds_shows_and_deletes(healthy: Site) -> None:
    healthy.send(0, "POST /cart/shown/add", {"item": "tea"})
    browser = healthy.cluster.frontend(0).data_browser()

    async def scenario() -> None:
        assert "cart/shown" in [entry.path for entry in (await browser.entries(b"cart/", b"", b"")).entries]
        assert [entry.path for entry in (await browser.entries(b"", b"", b"t/show")).entries] == ["cart/shown"]
        details = await browser.item(b"cart/shown")
        assert details is not None and '"tea"' in str(details.value)
        assert await show_and_delete(browser, b"cart/shown") is None
        assert await browser.item(b"cart/shown") is None

    healthy.cluster.run(0, scenario())


def forged_contexts(range_count: int, name_count: int) -> tuple[SlotContext, ...]:
    names, width = [f"w{number}" for number in range(name_count)], 16_384 // range_count
    return tuple(
        SlotContext(n * width, (n + 1) * width, CausalContext(dict.fromkeys(names, (0, n + 1))))
        for n in range(range_count)
    )


LARGE_TOKENS = {
    "compressed": ClientToken(contexts=forged_contexts(64, 8)),
    "plain": ClientToken(contexts=forged_contexts(16, 40)),
    "strong": ClientToken(SessionToken(9, tuple((shard, 1) for shard in range(2_048)))),
}


@pytest.mark.parametrize("kind", LARGE_TOKENS)
def test_large_token_is_served_singly_and_passed_on(healthy: Site, kind: str) -> None:
    token = LARGE_TOKENS[kind]
    for line in ("GET /cell/big", "GET /cell", "POST /cart/big/view", "GET /cart", "DELETE /cart/big"):
        response = healthy.send(1, line, token=str(token), consistency="eventual")
        returned = parse_client_token(response.headers["quorate-token"])
        assert len(returned.contexts) >= len(token.contexts) and returned.strong.version == token.strong.version
    assert healthy.send(1, "GET /unknown/a", token=str(token)).status == 404
    assert healthy.send(1, "GET /cell/a", token=f"{token}!").status == 400
    assert healthy.send(1, "POST /-/batch", [["GET", "/cell/a", "", ""]], token=str(token)).status == 429


@pytest.mark.integration
def test_client_has_few_large_tokens_in_flight() -> None:
    site = Site()
    site.isolate(1)

    def read(token: object, timeout_s: int) -> Coroutine[Any, Any, ClientResponse]:
        headers = {"quorate-token": str(token), "quorate-timeout": str(timeout_s), "quorate-consistency": "session"}
        return HttpClient(node_host(1), 8000).request("GET", "/cell/a", headers, b"")

    async def scenario() -> None:
        unreached = ClientToken(SessionToken(0, ((0, 10**6),)), LARGE_TOKENS["compressed"].contexts)
        waiting = asyncio.gather(*[read(unreached, 3) for _ in range(MAX_IN_FLIGHT_PER_CLIENT)])
        await asyncio.sleep(0.5)
        assert b"large session tokens" in (await read(unreached, 1)).body
        assert (await read(0, 1)).status != 503
        await waiting
        assert (await read(LARGE_TOKENS["compressed"], 1)).status != 503

    site.run(scenario())

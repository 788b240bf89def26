"""Tests that the reads which skip rows return the same as a visit to every row, and that they do skip them."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any
from unittest.mock import Mock, create_autospec

import dns.message
import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.steps import run_to_completion
from quorate.services.consul.acl.permissions import RuleAuthorizer
from quorate.services.consul.api import kv as kv_api
from quorate.services.consul.api.blocking import Scan, View
from quorate.services.consul.api.large_body import BodyWriter
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.dns.service import DnsService
from quorate.services.consul.store import catalog, catalog_index, kv, kv_rows
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.acl_rows import Rule
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from quorate.services.consul.store.state import Command, encode
from quorate.services.consul.store.store import ConsulStore
from quorate.services.consul.store.txn import Operation, Transaction
from tests.support.consul.acl_helpers import ROOT, create_token, secured_cluster
from tests.support.consul_cluster import ConsulCluster


def apply(store: ConsulStore, *commands: Command) -> None:
    for command in commands:
        while not store.apply([encode(command)], 0):
            pass


# --- Keys ----------------------------------------------------------------------------------------

NAMES = st.text("a/é", max_size=4)
KEY_COMMANDS = st.one_of(
    st.builds(kv.SetKey, NAMES, st.binary(max_size=1)),
    st.builds(kv.DeleteKey, NAMES),
    st.builds(kv.DeleteTree, NAMES.filter(lambda name: len(name) > 1)),
    NAMES.map(lambda key: Transaction((Operation("set", key, b"undone"), Operation("get", "missing")))),
)
KEY_RULES = st.lists(
    st.builds(
        Rule, resource=st.just("key"), name=NAMES, is_prefix=st.booleans(), access=st.sampled_from(["read", "deny"])
    ),
    max_size=4,
)


@pytest.mark.integration
@given(st.sets(NAMES, min_size=20), st.lists(KEY_COMMANDS), KEY_RULES, st.booleans(), st.integers(1, 4))
@example({"a", "a/", "aa"}, [], [Rule(resource="key", name="a", is_prefix=False, access="deny")], True, 4)
def test_key_listings_match_a_visit_to_every_key(
    keys: set[str], commands: list[Command], rules: list[Rule], allows_by_default: bool, batch_keys: int
) -> None:
    store, authorizer = ConsulStore(), RuleAuthorizer(rules, allows_by_default=allows_by_default)
    store.max_tombstones = 5
    apply(store, *[kv.SetKey(key, b"") for key in sorted(keys, key=lambda key: key[::-1])], *commands)
    for prefix in ("", "a", "a/", "é"):
        entries = [(key[2:].decode(), index) for key, index, _ in store.scan(kv_rows.row_key(prefix))]
        deletions = [index for _, index, _ in store.scan(kv_rows.TOMBSTONES.by_name + prefix.encode())]
        index = max([kv_rows.TOMBSTONES.floor(store), *deletions, *(index for _, index in entries)])
        readable = [key for key, _ in entries if authorizer.allows("key", key, "read")]
        for separator in (None, "", "/", "é", "aa"):
            query = {"recurse": ""} if separator is None else {"keys": "", "separator": separator}
            request = Mock(tail=prefix, query=query, authorizer=authorizer)
            request.body_writer = lambda advice: BodyWriter(MemoryBudget(), advice, False)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(kv_api, "_BATCH_KEYS", batch_keys)
                found = kv_api._read_prefix(request, store)
                if isinstance(found, Scan):
                    found = run_to_completion(found.build(View(store, found)))
            items = msgspec.json.decode(found.value) if isinstance(found.value, msgspec.Raw) else []
            names = [item["Key"] for item in items] if separator is None else items
            parts = [key[len(prefix) :].partition(separator or "\0") for key in readable]
            assert names == list(dict.fromkeys(prefix + name + end for name, end, _ in parts))
            assert (found.index, found.is_filtered) == (index, len(readable) < len(entries))


def test_folder_listing_skips_the_keys_of_readable_and_of_hidden_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = secured_cluster(1)
    rules = {"key_prefix": {"": {"policy": "read"}, "1/": {"policy": "deny"}}, "key": {"2/5": {"policy": "deny"}}}
    headers = {"x-consul-token": create_token(cluster, rules)["SecretID"]}
    apply(cluster.store(0), *[kv.SetKey(f"{number % 3}/{number}", b"") for number in range(3_000)])
    monkeypatch.setattr(
        RuleAuthorizer, "allows", allows := create_autospec(RuleAuthorizer.allows, side_effect=RuleAuthorizer.allows)
    )
    assert cluster.get("/v1/kv/?keys&separator=/", headers=headers).json == ["0/", "2/"]
    assert allows.call_count < 10


# --- The catalog ---------------------------------------------------------------------------------

NODES, IDS = st.sampled_from(["n", "N", "m", "o"]), st.sampled_from(["a", "b"])
ADDRESSES = ["10.0.0.1", "10.0.0.2", "2001:db8::1", "2001:DB8:0::1%eth0"]
STATUSES = [rows.PASSING, rows.WARNING, rows.CRITICAL]
MANY = {f"k{number}": "v" for number in range(catalog_index.MAX_PAIRS + 1)}
CATALOG_COMMANDS = st.builds(
    catalog.Register,
    st.builds(Node, NODES, st.sampled_from(ADDRESSES), meta=st.sampled_from([None, {"k0": "v"}, {"k0": "w"}, MANY])),
    st.builds(
        Service,
        st.just(""),
        IDS,
        st.sampled_from(["web", "WEB", "db"]),
        st.sampled_from([(), ("k0",), ("K0", "k0", "x"), tuple(MANY)]),
        st.sampled_from(["", *ADDRESSES]),
    ),
    st.tuples(st.builds(Check, st.just(""), IDS, status=st.sampled_from(STATUSES), service_id=st.just("") | IDS)),
) | st.builds(catalog.Deregister, NODES, st.just("") | IDS, st.just("") | IDS)


@pytest.fixture(scope="module")
def cluster() -> ConsulCluster:
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(1)
    return cluster


def reverse_lookup(cluster: ConsulCluster, address: str) -> list[str]:
    service = cluster.frontend(0).backend.component(DnsService)
    query = dns.message.make_query(ip_address(address).reverse_pointer, "PTR").to_wire()
    response = run_to_completion(service.answer(query, True, service.settings, ALLOW_ALL)) or b""
    return [str(each[0]).lower() for each in dns.message.from_wire(response).answer]


@pytest.mark.integration
@given(st.lists(CATALOG_COMMANDS, min_size=4, max_size=10), st.booleans())
def test_catalog_reads_match_a_visit_to_every_row(
    cluster: ConsulCluster, commands: list[Command], is_restored: bool
) -> None:
    def get(target: str) -> Any:
        return cluster.get(f"/v1/{target}").json

    store = cluster.store(0)
    apply(store, *commands)
    if is_restored:
        assert cluster.put("/v1/snapshot", cluster.get("/v1/snapshot").body).status == 200
    nodes = [rows.decode_node(data) for _, _, data in store.scan(rows.NODE_PREFIX)]
    services = [rows.decode_service(data) for _, _, data in store.scan(rows.SERVICE_PREFIX)]
    checks = get("health/state/any")
    for query, names in [
        ("", [node.name for node in nodes]),
        ("node-meta=k0:v", [node.name for node in nodes if (node.meta or {}).get("k0") == "v"]),
    ]:
        assert [node["Node"] for node in get(f"catalog/nodes?{query}")] == names
        for status in STATUSES:
            expected = [check for check in checks if check["Status"] == status and check["Node"] in names]
            assert get(f"health/state/{status}?{query}") == expected
        listed = [service for service in services if service.node in names]
        tags = {a.name: sorted({tag for b in listed if b.name == a.name for tag in b.tags}) for a in listed}
        assert get(f"catalog/services?{query}") == tags
    instances = get("health/service/web")
    tagged = [each for each in instances if "k0" in each["Service"]["Tags"]]
    assert get("health/service/Web?tag=K0") == tagged and len(get("catalog/service/web?tag=k0")) == len(tagged)
    assert get("health/checks/web") == [check for each in instances for check in each["Checks"] if check["ServiceID"]]
    owners = [(each.address, f"{each.name}.node") for each in nodes]
    owners += [(each.address, f"{each.name}.service") for each in services if each.address]
    for address in ADDRESSES[:3]:
        names = [name for host, name in owners if host.lower().replace(":0::1%eth0", "::1") == address]
        assert reverse_lookup(cluster, address) == [f"{name.lower()}.dc1.consul." for name in names[:1]]
    loader = (loaded := ConsulStore()).restore()
    for chunk in store.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert list(loaded.terms) == list(store.terms)


@pytest.fixture(scope="module")
def large() -> ConsulCluster:
    cluster = secured_cluster(1)
    for number in range(300):
        kind = "common" if number else "rare"
        check = Check("", "c", status=rows.PASSING if number else rows.WARNING, service_id="web")
        node, service = Node(f"n{number}", "a", meta={"kind": kind}), Service("", "web", "web", (kind,))
        apply(cluster.store(0), catalog.Register(node, service, (check,)))
        assert cluster.put("/v1/session/create", {"Node": node.name, "Checks": []}, headers=ROOT).status == 200
    return cluster


@pytest.mark.parametrize(
    "target",
    [
        "health/state/warning",
        "health/state/any?node-meta=kind:rare",
        "health/service/web?tag=rare",
        "catalog/service/web?tag=rare",
        "catalog/nodes?node-meta=kind:rare",
        "catalog/services",
        "session/node/N7",
    ],
)
@pytest.mark.integration
def test_small_result_reads_few_rows(large: ConsulCluster, target: str) -> None:
    start_bytes = large.store(0).table.read_bytes
    assert 0 < len(large.get(f"/v1/{target}", headers=ROOT).json) <= 2
    assert large.store(0).table.read_bytes - start_bytes < 3_000


@pytest.mark.parametrize("target", ["catalog/nodes?node-meta=kind:{}", "health/service/web?tag={}"])
@pytest.mark.integration
def test_header_of_a_partial_result_does_not_reveal_hidden_rows(large: ConsulCluster, target: str) -> None:
    headers = {"x-consul-token": create_token(large, {"service": {"web": {"policy": "read"}}})["SecretID"]}
    assert large.get("/v1/" + target.format("rare"), headers=headers) == large.get(
        "/v1/" + target.format("missing"), headers=headers
    )


def test_view_keeps_its_index() -> None:
    store = ConsulStore()
    apply(store, catalog.Register(Node("n"), checks=(Check("n", "c"),)))
    view = View(store, Scan((rows.CATALOG_PREFIX,), Mock()))
    apply(store, catalog.Deregister("n"))
    assert list(catalog_index.find(view, catalog_index.STATUS, rows.CRITICAL)) == [rows.check_key("n", "c")]

"""etcd's API as JSON: the same requests to etcd 3.5 and to Quorate, answer by answer."""

from __future__ import annotations

import json
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
import pytest

from quorate.net.grpc.alpn import server_context
from quorate.net.tls.credentials import Credentials
from quorate.security.ca import Authority
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.gateway import SHORT_BYTES
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.e2e.cluster import eventually
from tests.support.etcd.differential import REVISIONS
from tests.support.etcd.frontend_cluster import Doors, serving
from tests.support.etcd.json_client import answer, ask, results
from tests.support.etcd.servers import Etcd, Peer, require_etcd
from tests.support.fixtures.client_servers import etcd_35
from tests.support.gc_checks import alive, without_collector

PUT, RANGE, TXN, WATCH = "/v3/kv/put", "/v3/kv/range", "/v3/kv/txn", "/v3/watch"
OWN = ("cluster_id", "member_id", "raft_term")
"""Numbers that are each server's own."""

CALLS = [
    ("/v3/kv/range", "{'key':'Zm9v'}"),
    ("/v3/kv/range", "ï{}"),
    ("/v3/kv/range", '{"key" "Zm9v"}'),
    (PUT, '{"key":"Zm9v","prev_kv":1}'),
    ("/v3/auth/user/get", '{"name":5}'),
    (PUT, '{"key":"Zm9v","value":"YmFy"}'),
    (PUT, '{"key":"Zm9v","value":"YmF6","prev_kv":true}'),
    ("/v3beta/kv/range", '{"key":"Zm9v"}'),
    (RANGE, '{"key":"Zm9v","rangeEnd":"Zm9w","sort_order":"DESCEND","sortTarget":2,"limit":"3","unknown":[1]}'),
    (RANGE, ' {"key":"Zm9v"} and what is behind it'),
    (RANGE, '{"key":"Zm\\n9v","key":"Zm9v"}'),
    (RANGE, '{"key":"AA==","range_end":"AA==","count_only":true,"keysOnly":null}'),
    *(
        (RANGE, f'{{"key":{wrong}}}')
        for wrong in ('"foo!"', '"abc"', '"Zm9vY"', "5", "null", "[102,111,111]", "[256]", "true", '""')
    ),
    *((RANGE, f'{{"key":"Zm9v","limit":{wrong}}}') for wrong in ("1.0", '"x"', '""', "99999999999999999999999", "{}")),
    *((RANGE, f'{{"key":"Zm9v","sort_order":{wrong}}}') for wrong in ('"descend"', '"0"')),
    *((RANGE, wrong) for wrong in ('{"key":"Zm9v"', '{"key":"Zm', "[]", "null", "", "7", '{"serializable":"true"}')),
    (
        TXN,
        '{"compare":[{"key":"Zm9v","target":"CREATE","create_revision":0}],"success":[{"request_put":{"key":"YQ=="}}],'
        '"failure":[{"requestRange":{"key":"Zm9v"}},{"request_delete_range":{"key":"YQ=="}},{"request_txn":{}}]}',
    ),
    (TXN, '{"success":{}}'),
    (TXN, '{"success":[{"request_put":{"key":"YQ==","value":"8J+YgA=="}},null]}'),
    ("/v3/lease/grant", '{"ID":7,"TTL":"600"}'),
    ("/v3/lease/grant", '{"ID":"7","TTL":600}'),
    ("/v3/lease/keepalive", '{"ID":7} {"ID":8}'),
    ("/v3/lease/keepalive", ""),
    ("/v3/lease/keepalive", "7"),
    ("/v3/kv/lease/leases", "{}"),
    ("/v3/kv/lease/revoke", '{"ID":9}'),
    ("/v3/lock/lock", '{"name":"bG9jaw==","lease":7}'),
    ("/v3/lock/unlock", '{"key":"bG9jay83"}'),
    ("/v3/election/campaign", '{"name":"ZQ==","lease":7,"value":"bWU="}'),
    ("/v3/election/leader", '{"name":"ZQ=="}'),
    ("/v3/election/leader", '{"name":"bm9uZQ=="}'),
    ("/v3/kv/compaction", '{"revision":99}'),
    ("/v3/auth/authenticate", '{"name":"a","password":"b"}'),
    ("/v3/auth/status", "{}"),
    ("/v3/auth/user/add", '{"name":"u","password":"p"}'),
    ("/v3/auth/role/add", '{"name":"r"}'),
    ("/v3/auth/role/grant", '{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}'),
    ("/v3/auth/user/grant", '{"user":"u","role":"r"}'),
    ("/v3/auth/role/get", '{"role":"r"}'),
    ("/v3/auth/user/get", '{"name":"u"}'),
    ("/v3/auth/user/list", ""),
    ("/v3/auth/user/get", '{"name":"nobody"}'),
    ("/v3/auth/enable", "{}"),
    ("/v3/maintenance/defragment", ""),
    ("/v3/maintenance/alarm", '{"action":"GET"}'),
    ("/v3/kv/rangex", "{}"),
    ("/v3/", "{}"),
    ("/nothing", "{}"),
    (PUT, None),
    ("/version", "{}"),
    ("/health", "{}"),
    ("/health", None),
    ("/health?serializable=true&exclude=NOSPACE", None),
]


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    require_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd"), program=str(etcd_35())) as peer:
        yield peer


@pytest.fixture
def doors() -> Iterator[Doors]:
    with serving() as running:
        yield running


def at(doors: Doors, node: int = 0) -> str:
    return f"127.0.0.1:{doors.cluster.nodes[node].door.port}"


def without_own(said: Any, first: int = 0) -> Any:
    """`first`: the revision that counts as 0."""
    if isinstance(said, list):
        return [without_own(item, first) for item in said]
    if not isinstance(said, dict):
        return said
    return {
        name: None if name in OWN else int(value) - first if name in REVISIONS else without_own(value, first)
        for name, value in said.items()
    }


@pytest.mark.processes
def test_json_is_taken_and_answered_as_by_etcd(etcd: Peer, doors: Doors) -> None:
    differences = []
    for path, body in CALLS:
        theirs, ours = (
            (response.status, response.headers["content-type"], response.headers["allow"], [*map(_parse, response)])
            for response in (ask(server, path, body) for server in (etcd.endpoints[0], at(doors)))
        )
        if theirs != ours:
            differences.append(f"{path} {body}\n  etcd     {theirs}\n  Quorate  {ours}")
    assert not differences, "\n".join(differences)


def _parse(line: bytes) -> Any:
    try:
        return without_own(json.loads(line))
    except ValueError:
        return line


@pytest.mark.processes
def test_a_watch_is_told_in_json_as_by_etcd(etcd: Peer, doors: Doors) -> None:
    """Several requests in one body, events of the past and of now."""
    told = []
    for server in (etcd.endpoints[0], at(doors)):
        first = answer(server, PUT, '{"key":"dw==","value":"MQ=="}')[1]["header"]["revision"]
        watches = (
            f'{{"create_request":{{"key":"dw==","start_revision":{first},"prev_kv":true}}}}'
            '{"create_request":{"key":"dw==","range_end":"YQ=="}}'
            '{"create_request":{"key":"eA==","watch_id":5,"filters":["NOPUT",1]}}{"cancel_request":{"watch_id":"5"}}'
        )
        stream = ask(server, WATCH, watches)
        before = results(stream, 5)
        answer(server, PUT, '{"key":"dw==","value":"Mg=="}')
        answer(server, "/v3/kv/deleterange", '{"key":"dw=="}')
        happened = [event for line in before + results(stream, 2) for event in line["result"].get("events", ())]
        controls = [line["result"] for line in before if "events" not in line["result"]]
        told.append(without_own([happened, controls], int(first)))
        stream.close()
    assert told[0] == told[1]


@pytest.mark.processes
def test_a_header_says_who_asks(etcd: Peer, doors: Doors) -> None:
    """Last of those that ask etcd: it has users now."""
    login = '{"name":"root","password":"secret"}'
    made = [("user/add", login), ("role/add", '{"name":"root"}'), ("user/grant", '{"user":"root","role":"root"}')]
    asked = [(RANGE, '{"key":"bm9uZQ=="}'), ("/v3/maintenance/snapshot", "")]
    told = []
    for server in (etcd.endpoints[0], at(doors)):
        assert [answer(server, f"/v3/auth/{path}", body)[0] for path, body in (*made, ("enable", ""))] == [200] * 4
        token = answer(server, "/v3/auth/authenticate", login)[1]["token"]
        heard: list[Any] = [answer(server, RANGE, asked[0][1], Authorization=said) for said in ("no", token)]
        for path, body in asked:
            response = ask(server, path, body)
            heard.append((response.status, json.loads(response.readline())))
            response.close()
        heard += [answer(server, "/health"), answer(server, "/v3/auth/disable", "", Authorization=token)]
        told.append([(status, _without_revision(said)) for status, said in heard])
    assert told[0] == told[1]


def _without_revision(said: Any) -> Any:
    if isinstance(said, dict):
        return {name: _without_revision(value) for name, value in said.items() if name not in (*OWN, "revision")}
    return said


def test_a_client_that_goes_takes_its_watch_along(doors: Doors) -> None:
    stream = ask(at(doors), WATCH, '{"create_request":{"key":"Zm9v"}}')
    assert results(stream, 1)[0]["result"]["created"]
    doors.wait_for(lambda cluster: cluster.nodes[0].door.summary()["watches"] == 1, "it watches")
    stream.close()
    doors.wait_for(lambda cluster: cluster.nodes[0].door.summary()["watches"] == 0, "it is forgotten")


def test_a_long_answer_comes_in_pieces_and_whole(doors: Doors) -> None:
    for first in range(0, 3_000, 100):
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%05d" % (first + i), value=b"v" * 50)) for i in range(100)]
        doors.ask("/etcdserverpb.KV/Txn", pb.TxnRequest(success=puts), pb.TxnResponse)
    inner = '{"request_range":{"key":"AA==","range_end":"AA=="}}'
    response = ask(at(doors), TXN, f'{{"success":[{inner},{inner}]}}')
    assert response.headers["transfer-encoding"] == "chunked"
    said = response.read()
    assert len(said) > 4 * SHORT_BYTES
    for part in json.loads(said)["responses"]:
        found = part["response_range"]
        assert found["count"] == "3000" and len({each["key"] for each in found["kvs"]}) == 3_000


def test_calls_that_cannot_be_made_say_why() -> None:
    with serving(options=EtcdOptions(max_request_bytes=10_000)) as doors:
        server = at(doors)
        status, said = answer(server, PUT, json.dumps({"key": "YQ==", "value": "AAAA" * 4_000}))
        assert (status, said["message"]) == (400, "etcdserver: request is too large")
        status, said = answer(server, PUT, json.dumps({"key": "YQ==", "value": "AAAA" * 200_000}))
        assert (status, said["code"]) == (429, 8) and "larger than max" in said["message"]
        assert answer(server, PUT, b" " * 2_000_000)[0] == 413
        assert "elements" in answer(server, TXN, '{"compare":[' + "{}," * 20_000 + "{}]}")[1]["message"]
        for depth, why in ((300, "unmarshalling"), (5_000, "nested too deeply")):
            nested = '{"success":[{"request_txn":' * depth + "{}" + "}]}" * depth
            assert why in answer(server, TXN, nested)[1]["message"]
        doors.pull(doors.cluster.hold)
        late = (504, {"error": "context deadline exceeded", "code": 4, "message": "context deadline exceeded"})
        assert answer(server, RANGE, '{"key":"YQ=="}', **{"Grpc-Timeout": "50m"}) == late
        doors.pull(doors.cluster.release)
        assert answer(server, RANGE, '{"key":"YQ=="}', Origin="http://anywhere")[0] == 403


def test_probes_hear_what_is_wrong() -> None:
    options = EtcdOptions(quota_bytes=4_000, max_request_bytes=4_000)
    with serving(options=options) as doors:
        server = at(doors)
        assert answer(server, "/readyz?verbose")[1].splitlines()[-1] == "ok"
        assert answer(server, "/readyz/linearizable_read") == (200, "ok\n")
        doors.pull(setattr, doors.cluster, "learners", [0])
        assert answer(server, "/readyz") == (
            503,
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n"
            "[-]non_learner failed: not supported for learner\n\n",
        )
        assert answer(server, "/readyz?exclude=non_learner") == (200, "ok\n")
        doors.ask("/etcdserverpb.KV/Put", pb.PutRequest(key=b"a", value=bytes(500)), pb.PutResponse)
        assert answer(server, "/health") == (503, '{"health":"false","reason":"ALARM NOSPACE"}\n')
        assert answer(server, "/health?exclude=NOSPACE") == (200, '{"health":"true","reason":""}')
        doors.pull(doors.cluster.lead, None)
        assert answer(server, "/health?exclude=NOSPACE")[1] == '{"health":"false","reason":"RAFT NO LEADER"}\n'
        assert answer(server, "/health?exclude=NOSPACE&serializable=true")[0] == 200
        assert answer(server, "/livez") == (200, "ok\n")


def test_metrics_have_etcds_names(doors: Doors) -> None:
    with pytest.raises(grpc.RpcError):
        doors.ask("/etcdserverpb.KV/Put", b"", pb.PutResponse)
    page = answer(at(doors), "/metrics")[1]
    for line in (
        "etcd_server_has_leader 1.0",
        "etcd_server_is_leader 1.0",
        "etcd_mvcc_db_total_size_in_bytes 0.0",
        "etcd_server_quota_backend_bytes 2.147483648e+09",
        'grpc_server_started_total{grpc_service="",grpc_type="unary"} 1.0',
        'grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="",grpc_service="",grpc_type="unary"} 1.0',
    ):
        assert line in page.splitlines()


def test_a_failed_call_is_freed_at_once() -> None:
    with serving() as doors, without_collector():
        assert b"lease not found" in ask(at(doors), PUT, '{"key":"YQ==","lease":5}').read()
        eventually(lambda: not alive(HttpCall), "the call is freed")


def test_one_port_speaks_all_of_it_by_tls(tmp_path: Path) -> None:
    """gRPC, HTTP/1.1, and HTTP/2 without gRPC, as curl has it wherever it is offered."""
    authority = Authority.create(tmp_path, "paris", 10)
    certificate = authority.issue("node", "0", ["127.0.0.1"], 10)
    credentials = Credentials(server_context(certificate, certificate.with_suffix(".key")))
    with serving(credentials=credentials) as doors:
        server, ca = at(doors), tmp_path / "ca.pem"
        with grpc.secure_channel(server, grpc.ssl_channel_credentials(ca.read_bytes())) as channel:
            put: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/etcdserverpb.KV/Put")
            put(b"\x0a\x01a\x12\x01b", timeout=20)
        context = ssl.create_default_context(cafile=str(ca))
        context.set_alpn_protocols(["http/1.1"])
        client = HTTPSConnection(server, timeout=20, context=context)
        assert b'"value":"Yg=="' in ask(server, RANGE, '{"key":"YQ=="}', client).read()
        client.close()
        if shutil.which("curl") is None:
            pytest.skip("HTTP/2 NOT TRIED: no curl")
        curl = ["curl", "-sS", "--max-time", "20", "--cacert", str(ca), "-w", " by HTTP/%{http_version}"]
        asked = [*curl, f"https://{server}{RANGE}", "-d", '{"key":"YQ=="}']
        said = subprocess.run(asked, capture_output=True, text=True, timeout=30, check=False)
        assert '"value":"Yg=="' in said.stdout and said.stdout.endswith("by HTTP/2"), said


def test_the_response_fields_of_etcd_3_6() -> None:
    with serving() as doors:
        for _ in range(3):
            doors.ask("/etcdserverpb.KV/Put", pb.PutRequest(key=b"k"), pb.PutResponse)
        endpoint = f"127.0.0.1:{doors.cluster.nodes[0].door.port}"
        _, status = answer(endpoint, "/v3/maintenance/status", "{}")
        assert (status["storageVersion"], status["dbSizeQuota"], status["downgradeInfo"]) == ("3.5.0", str(2 << 30), {})
        for asked, hashed in ((0, "4"), (2, "2")):
            assert (
                answer(endpoint, "/v3/maintenance/hashkv", json.dumps({"revision": asked}))[1]["hash_revision"]
                == hashed
            )
        assert json.loads(ask(endpoint, "/v3/maintenance/snapshot", "{}").readline())["result"]["version"] == "3.5.0"
        assert answer(endpoint, "/version")[1] == {"etcdserver": "3.5.33", "etcdcluster": "3.5.0", "storage": "3.5.0"}

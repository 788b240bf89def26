"""Tests for the JSON gateway, several of which compare its responses with those of etcd 3.5."""

from __future__ import annotations

import json
import ssl
import subprocess
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

from quorate.common.security.ca import CertificateAuthority
from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.gateway.call import HttpCall
from quorate.services.etcd.gateway.gateway import MAX_UNCHUNKED_BYTES
from quorate.services.settings import ClientLimits
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.etcd.differential import REVISION_FIELDS
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.json_client import fetch, read_results, send_request
from tests.support.etcd.servers import Etcd, EtcdApiCluster, require_etcd
from tests.support.fixtures.client_servers import etcd_35
from tests.support.gc_checks import count_instances, gc_disabled
from tests.support.grpc_tls import server_context
from tests.support.programs import require_program

PUT, RANGE, TXN, WATCH = "/v3/kv/put", "/v3/kv/range", "/v3/kv/txn", "/v3/watch"
IDENTITY_FIELDS = ("cluster_id", "member_id", "raft_term")
"""Fields whose values differ between servers."""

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
        (RANGE, f'{{"key":{invalid}}}')
        for invalid in ('"foo!"', '"abc"', '"Zm9vY"', "5", "null", "[102,111,111]", "[256]", "true", '""')
    ),
    *(
        (RANGE, f'{{"key":"Zm9v","limit":{invalid}}}')
        for invalid in ("1.0", '"x"', '""', "99999999999999999999999", "{}")
    ),
    *((RANGE, f'{{"key":"Zm9v","sort_order":{invalid}}}') for invalid in ('"descend"', '"0"')),
    *(
        (RANGE, invalid)
        for invalid in ('{"key":"Zm9v"', '{"key":"Zm', "[]", "null", "", "7", '{"serializable":"true"}')
    ),
    (
        TXN,
        '{"compare":[{"key":"Zm9v","target":"CREATE","create_revision":0}],"success":[{"request_put":{"key":"YQ=="}}],'
        '"failure":[{"requestRange":{"key":"Zm9v"}},{"request_delete_range":{"key":"YQ=="}},{"request_txn":{}}]}',
    ),
    (TXN, '{"compare":[{"key":"Zm9v","version":9}],"compare":[],"Failure":7}'),
    (RANGE, '{"key":"Zm9v","keysOnly":true,"keys_only":false}'),
    (f"{RANGE}?count_only=true", '{"key":"Zm9v","Count_Only":true}'),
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
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdApiCluster]:
    require_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd"), program=str(etcd_35())) as peer:
        yield peer


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends() as running:
        yield running


def endpoint_of(frontends: ClusterHarness, node: int = 0) -> str:
    return f"127.0.0.1:{frontends.cluster.nodes[node].frontend.port}"


def normalize(payload: Any, base_revision: int = 0) -> Any:
    """Blank out the identity fields and make revisions relative to `base_revision`."""
    if isinstance(payload, list):
        return [normalize(item, base_revision) for item in payload]
    if not isinstance(payload, dict):
        return payload
    return {
        name: None
        if name in IDENTITY_FIELDS
        else int(value) - base_revision
        if name in REVISION_FIELDS
        else normalize(value, base_revision)
        for name, value in payload.items()
    }


@pytest.mark.processes
def test_json_responses_match_etcd(etcd: EtcdApiCluster, frontends: ClusterHarness) -> None:
    differences = []
    for path, body in CALLS:
        expected, actual = (
            (response.status, response.headers["content-type"], response.headers["allow"], [*map(_parse, response)])
            for response in (send_request(server, path, body) for server in (etcd.endpoints[0], endpoint_of(frontends)))
        )
        if expected != actual:
            differences.append(f"{path} {body}\n  etcd     {expected}\n  Quorate  {actual}")
    assert not differences, "\n".join(differences)


def _parse(line: bytes) -> Any:
    try:
        return normalize(json.loads(line))
    except ValueError:
        return line


@pytest.mark.processes
def test_json_watch_stream_matches_etcd(etcd: EtcdApiCluster, frontends: ClusterHarness) -> None:
    """The body contains several requests, and the watch receives both historical and new events."""
    transcripts = []
    for server in (etcd.endpoints[0], endpoint_of(frontends)):
        first = fetch(server, PUT, '{"key":"dw==","value":"MQ=="}')[1]["header"]["revision"]
        watches = (
            f'{{"create_request":{{"key":"dw==","start_revision":{first},"prev_kv":true}}}}'
            '{"create_request":{"key":"dw==","range_end":"YQ=="}}'
            '{"create_request":{"key":"eA==","watch_id":5,"filters":["NOPUT",1]}}{"cancel_request":{"watch_id":"5"}}'
        )
        stream = send_request(server, WATCH, watches)
        before = read_results(stream, 5)
        fetch(server, PUT, '{"key":"dw==","value":"Mg=="}')
        fetch(server, "/v3/kv/deleterange", '{"key":"dw=="}')
        events = [event for line in before + read_results(stream, 2) for event in line["result"].get("events", ())]
        controls = [line["result"] for line in before if "events" not in line["result"]]
        transcripts.append(normalize([events, controls], int(first)))
        stream.close()
    assert transcripts[0] == transcripts[1]


@pytest.mark.processes
def test_authorization_header_authenticates_the_caller(etcd: EtcdApiCluster, frontends: ClusterHarness) -> None:
    """This must be the last test that uses the shared etcd, because it leaves users behind."""
    login = '{"name":"root","password":"secret"}'
    setup_calls = [
        ("user/add", login),
        ("role/add", '{"name":"root"}'),
        ("user/grant", '{"user":"root","role":"root"}'),
    ]
    requests = [(RANGE, '{"key":"bm9uZQ=="}'), ("/v3/maintenance/snapshot", "")]
    transcripts = []
    for server in (etcd.endpoints[0], endpoint_of(frontends)):
        assert [fetch(server, f"/v3/auth/{path}", body)[0] for path, body in (*setup_calls, ("enable", ""))] == [
            200
        ] * 4
        token = fetch(server, "/v3/auth/authenticate", login)[1]["token"]
        responses: list[Any] = [
            fetch(server, RANGE, requests[0][1], Authorization=payload) for payload in ("no", token)
        ]
        for path, body in requests:
            response = send_request(server, path, body)
            responses.append((response.status, json.loads(response.readline())))
            response.close()
        responses += [fetch(server, "/health"), fetch(server, "/v3/auth/disable", "", Authorization=token)]
        transcripts.append([(status, _without_revision(payload)) for status, payload in responses])
    assert transcripts[0] == transcripts[1]


def _without_revision(payload: Any) -> Any:
    if isinstance(payload, dict):
        return {
            name: _without_revision(value)
            for name, value in payload.items()
            if name not in (*IDENTITY_FIELDS, "revision")
        }
    return payload


def test_client_disconnect_cancels_its_watch(frontends: ClusterHarness) -> None:
    stream = send_request(endpoint_of(frontends), WATCH, '{"create_request":{"key":"Zm9v"}}')
    assert read_results(stream, 1)[0]["result"]["created"]
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["watches"] == 1, "the watch is registered")
    stream.close()
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["watches"] == 0, "the watch is removed")


def test_large_response_is_chunked_and_complete(frontends: ClusterHarness) -> None:
    for first in range(0, 3_000, 100):
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%05d" % (first + i), value=b"v" * 50)) for i in range(100)]
        frontends.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=puts), pb.TxnResponse)
    inner = '{"request_range":{"key":"AA==","range_end":"AA=="}}'
    response = send_request(endpoint_of(frontends), TXN, f'{{"success":[{inner},{inner}]}}')
    assert response.headers["transfer-encoding"] == "chunked"
    payload = response.read()
    assert len(payload) > 4 * MAX_UNCHUNKED_BYTES
    for part in json.loads(payload)["responses"]:
        range_response = part["response_range"]
        assert range_response["count"] == "3000" and len({kv["key"] for kv in range_response["kvs"]}) == 3_000


def test_rejected_calls_report_the_reason() -> None:
    with running_frontends(limits=ClientLimits(max_request_bytes=10_000)) as frontends:
        server = endpoint_of(frontends)
        status, payload = fetch(server, PUT, json.dumps({"key": "YQ==", "value": "AAAA" * 4_000}))
        assert (status, payload["message"]) == (400, "etcdserver: request is too large")
        status, payload = fetch(server, PUT, json.dumps({"key": "YQ==", "value": "AAAA" * 200_000}))
        assert (status, payload["code"]) == (429, 8) and "larger than max" in payload["message"]
        assert fetch(server, PUT, b" " * 2_000_000)[0] == 413
        assert "elements" in fetch(server, TXN, '{"compare":[' + "{}," * 20_000 + "{}]}")[1]["message"]
        for depth, expected_message in ((300, "unmarshalling"), (5_000, "nested too deeply")):
            nested = '{"success":[{"request_txn":' * depth + "{}" + "}]}" * depth
            assert expected_message in fetch(server, TXN, nested)[1]["message"]
        frontends.run_on_loop(frontends.cluster.hold)
        timeout_response = (
            504,
            {"error": "context deadline exceeded", "code": 4, "message": "context deadline exceeded"},
        )
        assert fetch(server, RANGE, '{"key":"YQ=="}', **{"Grpc-Timeout": "50m"}) == timeout_response
        frontends.run_on_loop(frontends.cluster.release)
        assert fetch(server, RANGE, '{"key":"YQ=="}', Origin="http://anywhere")[0] == 403


def test_health_probes_report_failing_checks() -> None:
    with running_frontends(quota=StorageQuota(500)) as frontends:
        server = endpoint_of(frontends)
        assert fetch(server, "/readyz?verbose")[1].splitlines()[-1] == "ok"
        assert fetch(server, "/readyz/linearizable_read") == (200, "ok\n")
        frontends.run_on_loop(setattr, frontends.cluster, "learners", [0])
        assert fetch(server, "/readyz") == (
            503,
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n"
            "[-]non_learner failed: not supported for learner\n\n",
        )
        assert fetch(server, "/readyz?exclude=non_learner") == (200, "ok\n")
        frontends.call("/etcdserverpb.KV/Put", pb.PutRequest(key=b"a", value=bytes(500)), pb.PutResponse)
        assert fetch(server, "/health") == (503, '{"health":"false","reason":"ALARM NOSPACE"}\n')
        assert fetch(server, "/health?exclude=NOSPACE") == (200, '{"health":"true","reason":""}')
        frontends.run_on_loop(frontends.cluster.set_leader, None)
        assert fetch(server, "/health?exclude=NOSPACE")[1] == '{"health":"false","reason":"RAFT NO LEADER"}\n'
        assert fetch(server, "/health?exclude=NOSPACE&serializable=true")[0] == 200
        assert fetch(server, "/livez") == (200, "ok\n")


def test_probe_ignores_an_invalid_grpc_timeout(frontends: ClusterHarness) -> None:
    assert httpx.get(f"http://{endpoint_of(frontends)}/health", headers={"grpc-timeout": "x"}).status_code == 200


def test_metrics_use_etcd_names(frontends: ClusterHarness) -> None:
    with pytest.raises(grpc.RpcError):
        frontends.call("/etcdserverpb.KV/Put", b"", pb.PutResponse)
    page = fetch(endpoint_of(frontends), "/metrics")[1]
    put = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    for line in (
        "etcd_server_has_leader 1.0",
        "etcd_server_is_leader 1.0",
        "etcd_mvcc_db_total_size_in_bytes 0.0",
        "etcd_server_quota_backend_bytes 2.147483648e+09",
        f"grpc_server_started_total{{{put}}} 1.0",
        f'grpc_server_handled_total{{grpc_code="InvalidArgument",{put}}} 1.0',
        f'grpc_server_handled_total{{grpc_code="OK",{put}}} 0.0',
        f"grpc_server_handling_seconds_count{{{put}}} 1.0",
    ):
        assert line in page.splitlines()


def test_failed_call_is_freed_without_garbage_collection() -> None:
    with running_frontends() as frontends, gc_disabled():
        assert b"lease not found" in send_request(endpoint_of(frontends), PUT, '{"key":"YQ==","lease":5}').read()
        eventually(lambda: not count_instances(HttpCall), "the call is freed")


def test_one_tls_port_serves_grpc_http1_and_http2(tmp_path: Path) -> None:
    """The port must also serve HTTP/2 without gRPC, because curl uses HTTP/2 whenever the server offers it."""
    authority = CertificateAuthority.create(tmp_path, "paris", 10)
    certificate = authority.issue("node", "0", ["127.0.0.1"], 10)
    credentials = TlsCredentials(server_context(certificate, certificate.with_suffix(".key")))
    with running_frontends(credentials=credentials) as frontends:
        server, ca = endpoint_of(frontends), tmp_path / "ca.pem"
        with grpc.secure_channel(server, grpc.ssl_channel_credentials(ca.read_bytes())) as channel:
            put: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/etcdserverpb.KV/Put")
            put(b"\x0a\x01a\x12\x01b", timeout=scaled(20))
        context = ssl.create_default_context(cafile=str(ca))
        context.set_alpn_protocols(["http/1.1"])
        client = HTTPSConnection(server, timeout=scaled(20), context=context)
        assert b'"value":"Yg=="' in send_request(server, RANGE, '{"key":"YQ=="}', client).read()
        client.close()
        require_program("curl")
        curl = ["curl", "-sS", "--max-time", "20", "--cacert", str(ca), "-w", " by HTTP/%{http_version}"]
        command = [*curl, f"https://{server}{RANGE}", "-d", '{"key":"YQ=="}']
        result = subprocess.run(command, capture_output=True, text=True, timeout=scaled(30), check=False)
        assert '"value":"Yg=="' in result.stdout and result.stdout.endswith("by HTTP/2"), result


def test_responses_include_etcd_3_6_fields() -> None:
    with running_frontends() as frontends:
        for _ in range(3):
            frontends.call("/etcdserverpb.KV/Put", pb.PutRequest(key=b"k"), pb.PutResponse)
        endpoint = f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}"
        _, status = fetch(endpoint, "/v3/maintenance/status", "{}")
        assert (status["storageVersion"], status["dbSizeQuota"], status["downgradeInfo"]) == ("3.5.0", str(2 << 30), {})
        for revision, hash_revision in ((0, "4"), (2, "2")):
            assert (
                fetch(endpoint, "/v3/maintenance/hashkv", json.dumps({"revision": revision}))[1]["hash_revision"]
                == hash_revision
            )
        assert (
            json.loads(send_request(endpoint, "/v3/maintenance/snapshot", "{}").readline())["result"]["version"]
            == "3.5.0"
        )
        assert fetch(endpoint, "/version")[1] == {"etcdserver": "3.5.33", "etcdcluster": "3.5.0", "storage": "3.5.0"}

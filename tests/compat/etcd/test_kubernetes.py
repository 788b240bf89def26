"""Tests for Kubernetes 1.34 with a three-node Quorate cluster as its external etcd."""

from __future__ import annotations

import json
import random
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster, eventually
from tests.support.e2e.kubernetes import TIMEOUT_S, ApiError, ApiServer
from tests.support.etcd.json_client import fetch
from tests.support.fixtures.process_cluster import CLUSTERS
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scaled(1200))]

SETTINGS = {"timing": {"election_timeout_ms": 3_000}}
"""The election timeout is long because the API server competes with the nodes for CPU time."""
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
SECRETS = "/api/v1/namespaces/default/secrets"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
WIDGETS = "/apis/example.com/v1/namespaces/default/widgets"
WIDGET_DEFINITION = {
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}},
            }
        ],
    },
}
METADATA_ONLY = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
SECRET_COUNT, SECRET_BYTES = 400, 1_000_000


def etcd_urls(cluster: Cluster) -> list[str]:
    return [f"http://{node.config.listen['etcd']}" for node in cluster.nodes]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The cluster of all tests, because an API server is slow to start. A test restarts the nodes that it kills."""
    require_program("kube-apiserver")
    with closing(Cluster(tmp_path_factory.mktemp("cluster"), 3, SETTINGS, services=("etcd",))) as cluster:
        yield cluster.start()


@pytest.fixture(autouse=True)
def report_node_logs(cluster: Cluster, request: pytest.FixtureRequest) -> None:
    request.node.stash[CLUSTERS] = [cluster]


@pytest.fixture(scope="module")
def api(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    server = ApiServer(tmp_path_factory.mktemp("kube") / "api", etcd_urls(cluster), ["--etcd-compaction-interval=5s"])
    try:
        server.start()
        retry(partial(server.call, "GET", "/api/v1/namespaces/default"), 404)
        yield server
    finally:
        server.close()


def retry(call: Callable[[], Any], *statuses: int) -> Any:
    """Repeat a call while it fails with a server error, with 429 or with one of `statuses`, as a controller does."""

    def attempt() -> list[Any]:
        try:
            return [call()]
        except ApiError as error:
            if error.status < 500 and error.status not in (429, *statuses):
                raise
            print(error)
            return []

    return eventually(attempt, "the API server accepts the request", TIMEOUT_S, every_s=0.2)[0]


def create(api: ApiServer, path: str, name: str, **fields: object) -> None:
    try:
        retry(partial(api.request, "POST", path, {"metadata": {"name": name}, **fields}))
    except ApiError as error:
        if error.status != 409:  # An earlier attempt with an unknown outcome has succeeded.
            raise


def version_of(resource: Any) -> str:
    return str(resource["metadata"]["resourceVersion"])


def names_in(listing: Any) -> list[str]:
    return [item["metadata"]["name"] for item in listing["items"]]


def take(events: Iterator[Any], count: int) -> list[tuple[str, str | None]]:
    return [(event["type"], event["object"]["metadata"].get("name")) for event in islice(events, count)]


def consistent_reads_from_cache(api: ApiServer, resource: str) -> int:
    labels = ("watch_cache_consistent_read_total{", 'fallback="false"', 'success="true"', f'resource="{resource}"')
    lines = api.request("GET", "/metrics").decode().splitlines()
    return sum(int(line.split()[-1]) for line in lines if all(label in line for label in labels))


def test_custom_resources_and_watches(api: ApiServer) -> None:
    api.call("POST", DEFINITIONS, WIDGET_DEFINITION)
    start = version_of(retry(partial(api.call, "GET", WIDGETS), 404))
    with api.watch(WIDGETS, start) as events:
        for name in "abc":
            create(api, WIDGETS, name, apiVersion="example.com/v1", kind="Widget", size=1)
        widget = api.call("GET", f"{WIDGETS}/a")
        assert api.call("PUT", f"{WIDGETS}/a", {**widget, "size": 2})["size"] == 2
        with pytest.raises(ApiError, match="HTTP 409"):
            api.call("PUT", f"{WIDGETS}/a", {**widget, "size": 3})

        # All pages of a list show the same revision.
        first = api.call("GET", f"{WIDGETS}?limit=2")
        api.call("DELETE", f"{WIDGETS}/c")
        second = api.call("GET", f"{WIDGETS}?limit=2&continue={first['metadata']['continue']}")
        assert (names_in(first), names_in(second)) == (["a", "b"], ["c"])
        assert take(events, 5) == [*(("ADDED", name) for name in "abc"), ("MODIFIED", "a"), ("DELETED", "c")]

    # After a write to another resource, the cache can serve a consistent list only through a watch progress request.
    create(api, CONFIG_MAPS, "unrelated")
    written = int(version_of(api.call("GET", f"{CONFIG_MAPS}/unrelated")))
    before = consistent_reads_from_cache(api, "widgets")
    listing = api.call("GET", WIDGETS)
    assert names_in(listing) == ["a", "b"] and int(version_of(listing)) >= written
    assert consistent_reads_from_cache(api, "widgets") == before + 1


def test_compaction_expires_old_versions_but_not_open_watches(cluster: Cluster, api: ApiServer) -> None:
    start = version_of(api.call("GET", CONFIG_MAPS))
    old_range = json.dumps({"key": "AA==", "revision": start})

    def has_expired() -> bool:
        try:
            api.call("GET", f"{CONFIG_MAPS}?resourceVersion={start}&resourceVersionMatch=Exact")
        except ApiError as error:
            return error.status == 410
        return False

    with api.watch(CONFIG_MAPS, start) as events:
        create(api, CONFIG_MAPS, "before")
        eventually(has_expired, "the old resource version has expired", TIMEOUT_S, every_s=0.5)
        _, error = fetch(str(cluster.leader().config.listen["etcd"]), "/v3/kv/range", old_range)
        assert "compacted" in error["message"]
        create(api, CONFIG_MAPS, "after")
        assert take(events, 2) == [("ADDED", "before"), ("ADDED", "after")]


def test_no_write_or_event_is_lost_when_the_leader_is_killed(cluster: Cluster, api: ApiServer) -> None:
    create(api, "/api/v1/namespaces", "failover")
    config_maps = "/api/v1/namespaces/failover/configmaps"
    names = [f"map-{number:03}" for number in range(200)]
    leader = cluster.leader()

    def write(name: str) -> None:
        if name == names[len(names) // 2]:
            leader.kill()
        create(api, config_maps, name)

    with api.watch(config_maps, version_of(api.call("GET", config_maps))) as events:
        with ThreadPoolExecutor(4) as writers:
            list(writers.map(write, names))
        assert sorted(take(events, len(names))) == [("ADDED", name) for name in names]
        cluster.start_node(leader)
        cluster.wait_ready()
        create(api, config_maps, "rejoined")
        assert take(events, 1) == [("ADDED", "rejoined")]
    assert names_in(api.call("GET", config_maps)) == [*names, "rejoined"]


@pytest.mark.soak
def test_restart_with_400_mb_of_secrets(cluster: Cluster, api: ApiServer) -> None:
    """At startup the API server reads all Secrets with a single Range request."""

    def data_of(name: str) -> dict[str, str]:
        return {"content": b64encode(random.Random(name).randbytes(SECRET_BYTES)).decode()}

    names = [f"secret-{number:03}" for number in range(SECRET_COUNT)]
    with ThreadPoolExecutor(2) as writers:
        list(writers.map(lambda name: create(api, SECRETS, name, data=data_of(name)), names))
    api.kill()
    for node in cluster.nodes:
        node.kill()
    cluster.start()
    api.start()

    # With resourceVersion=0, the response comes from the watch cache.
    listing = retry(partial(api.call, "GET", f"{SECRETS}?resourceVersion=0", accept=METADATA_ONLY))
    assert names_in(listing) == names
    for name in names[:: SECRET_COUNT // 10]:
        assert api.call("GET", f"{SECRETS}/{name}?resourceVersion=0")["data"] == data_of(name)


def test_kubeadm_accepts_the_version(cluster: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "kubeadm.yaml"
    version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}

    def preflight(urls: list[str]) -> str:
        documents = [
            {**version, "kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"}},
            {
                **version,
                "kind": "ClusterConfiguration",
                "kubernetesVersion": "v1.34.0",
                "etcd": {"external": {"endpoints": urls}},
            },
        ]
        config.write_text("\n---\n".join(map(json.dumps, documents)))
        # This machine is not a Kubernetes node, so other checks fail. Ignored errors are printed as warnings.
        options = ["--dry-run", "--ignore-preflight-errors=all", f"--config={config}", "--v=1"]
        command = [require_program("kubeadm"), "init", "phase", "preflight", *options]
        environment = {"KUBEADM_INIT_DRYRUN_DIR": str(tmp_path)}
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment, check=False
        )
        return result.stdout + result.stderr

    output = preflight(etcd_urls(cluster))
    assert "validating the external etcd version" in output and "ExternalEtcdVersion" not in output, output

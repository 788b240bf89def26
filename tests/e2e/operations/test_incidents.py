"""Rehearses incidents with real processes and the shipped alert rules in a real Prometheus.

Whenever clients fail, an alert must fire, `quorate status` must exit with an error, and `quorate doctor` must name the
cause and a remedy. Each test then applies that remedy, and waits until clients succeed again. The incidents share one
cluster, which is replaced only after a test has failed.
"""

from __future__ import annotations

import datetime
import itertools
import json
import os
import shutil
import signal
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually, pause, quorate, running, succeed
from tests.support.e2e.monitored_cluster import NODES, SERVICES, TIMEOUT_S, MonitoredCluster, encode
from tests.support.fixtures.process_cluster import CLUSTERS

pytestmark = [pytest.mark.processes, pytest.mark.needs("prometheus", "cc"), pytest.mark.timeout(scaled(600))]

wait = partial(eventually, within_s=TIMEOUT_S, every_s=0.3)

SLOW_MACHINE_ALERTS = {"QuorateRequestsSlow", "QuorateSlowFsync", "QuorateSlowPeer", "QuorateStalls"}
"""These correctly report a test machine that is overloaded."""


@pytest.fixture(scope="module")
def spare_clusters() -> Iterator[list[MonitoredCluster]]:
    clusters: list[MonitoredCluster] = []
    yield clusters
    for cluster in clusters:
        cluster.close()


@pytest.fixture
def site(
    spare_clusters: list[MonitoredCluster], tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[MonitoredCluster]:
    """A healthy cluster. The next test gets the same one, unless this test fails."""
    failures = request.session.testsfailed
    is_new = not spare_clusters
    site = MonitoredCluster(tmp_path_factory.mktemp("site")) if is_new else spare_clusters.pop()
    request.node.stash[CLUSTERS] = [site.cluster]
    is_reusable = False
    try:
        if is_new:
            site.form()
        yield site
        is_reusable = request.session.testsfailed == failures
    finally:
        if is_reusable:
            spare_clusters.append(site)
        else:
            site.close()


# --- causes and remedies ---------------------------------------------------------------------


def slow_down_disks(site: MonitoredCluster, nodes: Sequence[int]) -> None:
    """Make the disks slow enough that their nodes sync in a thread."""
    site.break_disks("slow", nodes)

    def is_threaded() -> bool:
        site.write("etcd", 0)
        return all((site.status(node) or {}).get("wal_fsync_in_thread") for node in nodes)

    wait(is_threaded, "the nodes sync in a thread", every_s=0.05)


def hang_disks(site: MonitoredCluster, nodes: Sequence[int], *, is_idle: bool = False) -> None:
    """Hang the disks of a cluster that node 0 leads, and wait until every API's health check fails on their nodes."""
    site.retry_command("leader", "transfer", "--to", "0")
    slow_down_disks(site, nodes)
    if is_idle:
        wait(lambda: all(group["asleep"] for group in site.status(0)["groups"] if group["name"] == "etcd"), "it sleeps")
    site.break_disks("hung", nodes)
    if not is_idle:
        site.write("etcd", 0, timeout_s=1)
    for node in nodes:
        wait(lambda: (site.status(node) or {}).get("disk_hung"), "the node notices")  # noqa: B023
        assert [name for name, is_passing in site.health_checks(node).items() if is_passing] == []
        wait(lambda: site.request(node, "admin", "GET", "/livez")[0] == 200, "the node is live")  # noqa: B023


def repair_hung_disks(site: MonitoredCluster) -> None:
    site.repair_disks()
    for node in NODES:
        wait(lambda: all(site.health_checks(node).values()), "every health check passes")  # noqa: B023


def block_leader(site: MonitoredCluster) -> None:
    site.retry_command("leader", "transfer", "--to", "0")
    site.break_disks("frozen", [0])
    site.write("etcd", 0, timeout_s=1)


def fill(site: MonitoredCluster, service: str, *, overwrites: bool = False) -> None:
    """Write until even a small value is rejected."""
    numbers = itertools.count()
    for size_bytes in (1 << 15, 1 << 10, 1):
        while site.write(service, 0, f"ballast/{0 if overwrites else next(numbers)}", size_bytes):
            pass


def fill_volumes(site: MonitoredCluster) -> None:
    site.break_disks("full", NODES)
    fill(site, "consul", overwrites=True)


def compact_etcd(site: MonitoredCluster) -> None:
    def attempt() -> bool:
        ballast = {"key": encode(b"ballast/"), "range_end": encode(b"ballast0")}
        site.request(0, "etcd", "POST", "/v3/kv/deleterange", ballast)
        code, body = site.request(0, "etcd", "POST", "/v3/kv/range", ballast)
        if code == 200 and not (response := json.loads(body)).get("kvs"):
            site.request(0, "etcd", "POST", "/v3/kv/compaction", {"revision": response["header"]["revision"]})
        return site.write("etcd", 0, "after-compaction")

    wait(attempt, "etcd accepts writes")


def delete_consul_keys(site: MonitoredCluster) -> None:
    wait(lambda: site.request(0, "consul", "DELETE", "/v1/kv/ballast?recurse")[0] == 200, "the keys are deleted")


def signal_nodes(site: MonitoredCluster, number: signal.Signals, nodes: Sequence[int]) -> None:
    for node in nodes:
        site.nodes[node].send(number)


def expire_certificates(site: MonitoredCluster) -> None:
    """Give each node a certificate that expires a few seconds after the node has loaded it."""
    key = serialization.load_pem_private_key((site.certs / "ca.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)

    def install(node: int) -> bool:
        path = site.certs / f"node-{node}.pem"
        old = x509.load_pem_x509_certificate(path.read_bytes())
        expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=4)
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), old.serial_number, old.not_valid_before_utc, expiry
        )
        for extension in old.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
        path.write_text(pem)
        site.nodes[node].send(signal.SIGHUP)
        pause(1)
        return ssl.get_server_certificate(site.nodes[node].config.listen.admin) == pem

    for node in NODES:
        wait(partial(install, node), "the node has loaded the certificate")


def renew_certificates(site: MonitoredCluster) -> None:
    for node in NODES:
        succeed(quorate("certs", "node", str(node), "127.0.0.1", "--dir", str(site.certs)))


def break_workers(site: MonitoredCluster) -> None:
    """Kill the worker processes after a package that they need was removed."""
    site.missing_package.touch()
    for node in site.nodes:
        for worker in Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(worker), signal.SIGKILL)


def lose_volumes(site: MonitoredCluster, nodes: Sequence[int]) -> None:
    wait(lambda: site.write("consul", 0, "precious"), "a key is written")
    (site.directory / "backup.quorate").unlink(missing_ok=True)
    site.retry_command("snapshot", "save", str(site.directory / "backup.quorate"))
    site.kill(nodes)
    for node in nodes:
        shutil.rmtree(site.nodes[node].data)
    site.start(nodes)


def recover_from_survivor(site: MonitoredCluster) -> None:
    assert [node.stop() for node in site.nodes] == [0, 0, 0]
    succeed(quorate("recover", "--config", str(site.nodes[0].config_path), "--yes"))
    site.start(NODES)
    grow_again(site)


def restore_backup(site: MonitoredCluster) -> None:
    first = site.nodes[0]
    assert first.stop() == 0
    shutil.rmtree(first.data)
    backup = str(site.directory / "backup.quorate")
    succeed(quorate("snapshot", "restore", backup, "--data", str(first.data), "--node", "0", "--peer", first.peer))
    site.start([0])
    grow_again(site)


def grow_again(site: MonitoredCluster) -> None:
    wait_for_diagnosis(site, "warn", "has only one voter", "`quorate member add`", through=[0])
    for node in site.nodes[1:]:
        site.retry_command("member", "add", str(node.node), node.peer)
        site.retry_command("member", "promote", str(node.node))
    site.retry_command("task", "resume-outbound")
    wait(lambda: site.diagnose()[0] == "ok", "doctor has no warning")
    wait(lambda: site.request(2, "consul", "GET", "/v1/kv/precious")[0] == 200, "the data is back")


def stop_only_replica(site: MonitoredCluster) -> None:
    """Make node 2 the only replica of one of three shards, and kill it."""
    site.retry_command("shard", "reshard", "--shards", "3", "--replicas", "1")

    def is_spread() -> bool:
        shards = json.loads(site.command("shard", "list", "--json").output)["shards"]
        return sorted(shard["replicas"] + shard["removing"] for shard in shards) == [[0], [1], [2]]

    wait(is_spread, "each node has one shard")
    site.kill([2])
    keys = itertools.count()
    wait(lambda: site.write("objects", 0, f"key-{next(keys)}", timeout_s=1), "another shard serves")


# --- the incidents ---------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Incident:
    name: str
    cause: Callable[[MonitoredCluster], object]
    failing: tuple[str, int] = ("etcd", 0)
    """A service, and a node through which some of its clients fail."""
    ready: Sequence[int] = ()
    """The nodes that pass their readiness check. They must keep serving the services in `working`."""
    working: Sequence[str] = SERVICES
    alerts: Sequence[str]
    diagnosis: str
    advice: str
    remedy: Callable[[MonitoredCluster], object]


INCIDENTS = [
    Incident(
        name="quorum lost",
        cause=lambda site: site.kill([1, 2]),
        alerts=["QuorateNoLeader"],
        diagnosis="no leader with a confirmed quorum",
        advice="start or reconnect nodes 1, 2",
        remedy=lambda site: site.start([1, 2]),
    ),
    Incident(
        name="all nodes down",
        cause=lambda site: site.kill(NODES),
        alerts=["QuorateDown"],
        diagnosis="connection refused",
        advice="start the nodes",
        remedy=lambda site: site.start(NODES),
    ),
    Incident(
        name="suspended majority",
        cause=lambda site: signal_nodes(site, signal.SIGSTOP, [1, 2]),
        alerts=["QuorateNoLeader"],
        diagnosis="node 2 accepts connections but does not respond",
        advice="send SIGCONT",
        remedy=lambda site: signal_nodes(site, signal.SIGCONT, [1, 2]),
    ),
    Incident(
        name="hung disk on an idle follower",
        cause=lambda site: hang_disks(site, [2], is_idle=True),
        failing=("etcd", 2),
        ready=[0, 1],
        alerts=["QuorateDiskHung"],
        diagnosis="node 2 is not serving: its disk is hung",
        advice="repair or reattach the disk",
        remedy=repair_hung_disks,
    ),
    Incident(
        name="hung disk on the leader",
        cause=lambda site: hang_disks(site, [0]),
        ready=[1, 2],
        alerts=["QuorateDiskHung"],
        diagnosis="node 0 is not serving: its disk is hung",
        advice="repair or reattach the disk",
        remedy=repair_hung_disks,
    ),
    Incident(
        name="two hung disks",
        cause=lambda site: hang_disks(site, [1, 2]),
        alerts=["QuorateDiskHung", "QuorateNoLeader"],
        diagnosis="node 1 is not serving: its disk is hung; node 2 is not serving: its disk is hung",
        advice="repair or reattach the disk",
        remedy=repair_hung_disks,
    ),
    Incident(
        name="hung disk blocks the leader's event loop",
        cause=block_leader,
        ready=[1, 2],
        alerts=["QuorateNodeDown"],
        diagnosis="node 0 accepts connections but does not respond: its process may be suspended, blocked on a hung",
        advice="in state D, check the disk",
        remedy=MonitoredCluster.repair_disks,
    ),
    Incident(
        name="full volumes",
        cause=fill_volumes,
        ready=NODES,
        working=[],
        alerts=["QuorateDiskFull"],
        diagnosis="its disk is full",
        advice="grow the volume",
        remedy=MonitoredCluster.repair_disks,
    ),
    Incident(
        name="full etcd quota",
        cause=lambda site: fill(site, "etcd"),
        ready=NODES,
        working=["zookeeper", "consul", "objects"],
        alerts=["QuorateQuotaReached"],
        diagnosis="etcd is rejecting writes that add data",
        advice="compact",
        remedy=compact_etcd,
    ),
    Incident(
        name="full Consul quota",
        cause=lambda site: fill(site, "consul"),
        failing=("consul", 0),
        ready=NODES,
        working=["zookeeper", "etcd", "objects"],
        alerts=["QuorateQuotaReached"],
        diagnosis="consul is rejecting writes that add data",
        advice="delete",
        remedy=delete_consul_keys,
    ),
    Incident(
        name="expired certificates",
        cause=expire_certificates,
        alerts=["QuorateCertificateExpired"],
        diagnosis="certificate has expired",
        advice="install a valid certificate",
        remedy=renew_certificates,
    ),
    Incident(
        name="broken object workers",
        cause=break_workers,
        failing=("objects", 0),
        ready=NODES,
        working=["zookeeper", "etcd", "consul"],
        alerts=["QuorateServiceFailing"],
        diagnosis="cannot serve objects: its worker processes cannot start",
        advice="fix the error in the node's log",
        remedy=lambda site: site.missing_package.unlink(),
    ),
    Incident(
        name="two volumes lost",
        cause=lambda site: lose_volumes(site, [1, 2]),
        alerts=["QuorateNoLeader"],
        diagnosis="the quorum is lost: nodes 1, 2 lost the data directory",
        advice="run `quorate recover` on node 0",
        remedy=recover_from_survivor,
    ),
    Incident(
        name="all volumes lost",
        cause=lambda site: lose_volumes(site, NODES),
        alerts=["QuorateNoMembers"],
        diagnosis="no node has any data",
        advice="`quorate snapshot restore`",
        remedy=restore_backup,
    ),
    # This one comes last, because it leaves shards that tolerate no failure.
    Incident(
        name="one unavailable shard",
        cause=stop_only_replica,
        failing=("objects", 0),
        ready=[0, 1],
        working=["zookeeper", "etcd", "consul"],
        alerts=["QuorateShardNoLeader"],
        diagnosis="no leader with a confirmed quorum for objects/",
        advice="start or reconnect node 2",
        remedy=lambda site: site.start([2]),
    ),
]


def wait_for_diagnosis(site: MonitoredCluster, result: str, *texts: str, through: Sequence[int] = NODES) -> None:
    def check() -> bool:
        found, line = site.diagnose(through)
        print(f"doctor: {found}: {line}")
        return found == result and all(text in line for text in texts)

    wait(check, f"doctor reports {texts}")


def test_healthy_cluster_under_load_raises_nothing(site: MonitoredCluster) -> None:
    counts = dict.fromkeys(SERVICES, 0)

    def write_continuously(stopping: threading.Event) -> None:
        for node, service in itertools.cycle(itertools.product(NODES, SERVICES)):
            if stopping.wait(0.1):
                return
            counts[service] += site.write(service, node, timeout_s=TIMEOUT_S)

    with running(write_continuously, count=3):
        pause(7)  # longer than the shortened `for` of all alerts about availability, and than the limit for a hung disk
        wait(lambda: min(counts.values()) >= 20, "every service has executed writes")
        site.wait_until_healthy()
        # An alert with a longer `for` would be pending by now.
        wait(lambda: site.prometheus.alerts() <= SLOW_MACHINE_ALERTS, "no alert is pending")
        wait(lambda: site.diagnose()[0] == "ok", "doctor has no warning")
    fired = {labels["alertname"] for labels in site.prometheus.query('last_over_time(ALERTS{alertstate="firing"}[7s])')}
    assert fired <= SLOW_MACHINE_ALERTS


def test_slow_disks_fail_no_health_check(site: MonitoredCluster) -> None:
    slow_down_disks(site, NODES)
    site.wait_until_healthy()
    for node in NODES:
        wait(lambda: all(site.health_checks(node).values()), "every health check passes")  # noqa: B023
    site.repair_disks()


@pytest.mark.parametrize("incident", INCIDENTS, ids=lambda incident: incident.name)
def test_incident_is_reported_and_the_advice_resolves_it(site: MonitoredCluster, incident: Incident) -> None:
    incident.cause(site)
    keys = itertools.count()
    with ThreadPoolExecutor() as pool:
        # These waits overlap with the commands below, because all of them mostly wait for timeouts.
        waits = [
            pool.submit(wait, lambda: not site.write(*incident.failing, f"key-{next(keys)}"), "a client fails"),
            pool.submit(wait, lambda: site.ready_nodes() == {*incident.ready}, f"{incident.ready} are ready"),
            pool.submit(site.wait_for_writes, incident.working, incident.ready),
        ]
        wait_for_diagnosis(site, "fail", incident.diagnosis, incident.advice)
        wait(lambda: site.command("status").exit_code == 1, "status fails")
        wait(lambda: site.prometheus.alerts('alertstate="firing"') >= {*incident.alerts}, f"{incident.alerts} fire")
        for future in waits:
            future.result()
    # The nodes must still be ready now that the incident has been noticed.
    wait(lambda: site.ready_nodes() >= {*incident.ready}, f"{incident.ready} are ready")
    incident.remedy(site)
    site.wait_until_healthy()

"""Follows the procedures of docs/operations/kubernetes.md on a real kubelet, while a client keeps writing.

The tests share one release with three core nodes and two data nodes. Each leaves it in that state, and can run alone.
"""

from __future__ import annotations

import itertools
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.deployment import receipts
from tests.support.deployment.client_pod import ClientPod
from tests.support.deployment.helm_release import TIMEOUT, HelmRelease
from tests.support.deployment.images import quorate_image
from tests.support.deployment.kubernetes import MACHINE_IP, MACHINE_NAME, TIMEOUT_S, Kubernetes
from tests.support.deployment.sandbox import open_sandbox
from tests.support.e2e.cluster import eventually
from tests.support.paths import ROOT

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(scaled(3600))]

IMAGE = "localhost/quorate"
CORE_PODS = ("quorate-0", "quorate-1", "quorate-2")
DATA_PODS = ("quorate-data-100", "quorate-data-101")
VOTERS = {0: "voter", 1: "voter", 2: "voter"}
MEMBERS = VOTERS | {100: "data", 101: "data"}
NODES = "-l quorate/fullname=quorate"
GENERATIONS = itertools.count(1)
BACKUP_CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "backups", "namespace": "quorate"},
    "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}},
}


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with open_sandbox(tmp_path_factory.mktemp("kubernetes")) as sandbox:
        cluster = Kubernetes(sandbox)
        image = quorate_image()
        cluster.start()
        cluster.load_images({f"{IMAGE}:first": image, f"{IMAGE}:second": image.with_files({"second": b""})})
        yield cluster


@pytest.fixture(scope="module")
def client(kubernetes: Kubernetes) -> ClientPod:
    return ClientPod(kubernetes)


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, client: ClientPod) -> HelmRelease:
    """Install the chart and add the data nodes. The client starts first, so it also writes while the cluster forms."""
    release = HelmRelease(kubernetes)
    for file in (receipts.__file__, Path(__file__).with_name("values.yaml")):
        shutil.copy(file, kubernetes.sandbox.directory)
    create_secrets(kubernetes)
    kubernetes.apply(BACKUP_CLAIM)
    client.start(f"{IMAGE}:first")
    try:
        release.apply("generation=0")
        for report in ("get statefulset quorate -o yaml", "logs quorate-0"):
            assert "bootstrap is true" in release.kubectl(report)
        release.apply("bootstrap=false")
        assert "bootstrap is true" not in release.kubectl("get statefulsets,configmaps -o yaml")
        client.wait_for_writes()
        release.as_operator("quorate shard reshard --shards 4")
        release.apply("dataNodes.enabled=true")
        wait_until_settled(release, MEMBERS)
    finally:
        print(release.describe())
    return release


@pytest.fixture(autouse=True)
def describe_release(release: HelmRelease) -> Iterator[None]:
    yield
    print(release.describe())


def documented_script(page: str, name: str) -> str:
    """Return the code block of an operations page that starts with the comment `# name`."""
    text = (ROOT / "docs" / "operations" / page).read_text(encoding="utf-8")
    return text[text.index(f"# {name}\n") :].partition("```")[0]


def create_secrets(kubernetes: Kubernetes) -> None:
    kubernetes.shell(documented_script("kubernetes.md", "certs.sh"))
    kubernetes.shell(documented_script("data-nodes.md", "data-certs.sh"))
    kubernetes.shell("""
        kubectl create namespace quorate
        kubectl label namespace quorate pod-security.kubernetes.io/enforce=restricted
        for name in ca tls data-tls; do kubectl -n quorate create secret generic quorate-$name --from-file=$name; done
        python3 -c 'import uuid; print(uuid.uuid4(), end="")' > management.token
        kubectl -n quorate create secret generic quorate-consul --from-file=management.token
    """)


def peer_host(node: int) -> str:
    return f"quorate-{node}.quorate-nodes.quorate.svc"


def wait_until_settled(release: HelmRelease, members: dict[int, str]) -> None:
    """Wait until the cluster has exactly these members and roles, and every shard has three replicas among them."""

    def is_settled() -> bool:
        if {member["node"]: member["role"] for member in release.query("member list")["members"]} != members:
            return False
        shards = release.query("shard list")["shards"]
        hosts = {node for shard in shards for node in shard["replicas"]}
        is_moving = any(shard["adding"] or shard["removing"] or len(shard["replicas"]) != 3 for shard in shards)
        return hosts == set(members) and not is_moving

    eventually(is_settled, f"the shards are spread over {members}", TIMEOUT_S, every_s=5)


def check_recovered(release: HelmRelease, client: ClientPod) -> None:
    release.wait_until_ready(*CORE_PODS, *DATA_PODS)
    wait_until_settled(release, MEMBERS)
    release.kubernetes.wait_until_succeeds("kubectl -n quorate exec quorate-0 -- quorate status")
    client.check_nothing_is_lost()
    restarted = [name for name, pod in release.pods().items() if pod["status"]["containerStatuses"][0]["restartCount"]]
    assert restarted == []


def test_install(release: HelmRelease, client: ClientPod) -> None:
    check_recovered(release, client)
    assert {node["zone"] for node in release.query("shard list")["nodes"]} == {"a"}


def test_data_pod_is_not_an_operator(release: HelmRelease) -> None:
    for command in ("member remove 2", "member remove 101", "snapshot save /tmp/backup"):
        with pytest.raises(AssertionError, match="operator"):
            release.kubectl(f"exec quorate-data-100 -- quorate {command} --endpoint {peer_host(0)}:4181")


def test_upgrade(release: HelmRelease, client: ClientPod) -> None:
    release.apply("image.tag=second", "dataNodes.updateStrategy=OnDelete", wait=False)
    release.kubectl(f"rollout status statefulset quorate {TIMEOUT}")
    release.apply("dataNodes.updateStrategy=RollingUpdate")
    for pod in (*CORE_PODS, *DATA_PODS):
        release.kubectl(f"exec {pod} -- test -e /second")
        assert "bootstrap is true" not in release.kubectl(f"logs {pod}")
    check_recovered(release, client)


@pytest.mark.parametrize("pod", ["quorate-0", "quorate-data-101"])
def test_delete_a_pod(release: HelmRelease, client: ClientPod, pod: str) -> None:
    release.kubectl(f"delete pod {pod}")
    check_recovered(release, client)


@pytest.mark.parametrize("pod", ["quorate-1", "quorate-data-100"])
def test_lose_a_volume(release: HelmRelease, client: ClientPod, pod: str) -> None:
    get_volume = f"get pvc data-{pod} -o jsonpath={{.spec.volumeName}}"
    old_volume = release.kubectl(get_volume)
    release.kubectl(f"delete pvc data-{pod} --wait=false")
    release.kubectl(f"delete pod {pod}")
    check_recovered(release, client)
    assert release.kubectl(get_volume) != old_volume


def save_backup(release: HelmRelease, client: ClientPod) -> set[str]:
    """Return the keys that the backup must contain, once the client has written others too."""
    saved = client.acknowledged()
    release.as_operator("rm -f backup.quorate; quorate snapshot save backup.quorate")
    client.wait_for_writes()
    return saved


def restore_backup(release: HelmRelease, client: ClientPod, saved: set[str]) -> None:
    """Run the commands of "Recover from lost volumes"."""
    section = (ROOT / "docs/operations/kubernetes.md").read_text().partition("## Recover from lost volumes")[2]
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    wait, _, restore, add_members = (block.replace("$ ", "") for block in blocks[:4])
    release.apply(f"generation={next(GENERATIONS)}", "maintenance.enabled=true", wait=False)
    release.kubernetes.shell(wait)
    after_backup = client.acknowledged() - saved
    release.kubernetes.shell(restore)
    release.apply("maintenance.enabled=false", wait=False)
    release.wait_until_ready("quorate-0")
    release.as_operator(f"{add_members}\nquorate task resume-outbound")
    check_cluster_was_replaced(release, client, after_backup)
    assert "maintenance" not in release.kubectl("get pods")


def check_cluster_was_replaced(release: HelmRelease, client: ClientPod, may_be_lost: set[str]) -> None:
    """The writes that are lost on purpose show that the client notices a loss in either service."""
    release.wait_until_ready(*CORE_PODS, *DATA_PODS)
    lost = client.lost()
    assert {key.partition("-")[0] for key in lost} == {"etcd", "objects"}
    assert lost <= may_be_lost
    client.discarded |= lost
    client.expected_cluster_changes += 1
    check_recovered(release, client)


def wait_for_log(release: HelmRelease, pods: tuple[str, ...], text: str) -> None:
    for pod in pods:
        release.kubernetes.wait_until_succeeds(f"kubectl -n quorate logs {pod} | grep -F '{text}'")


def test_restore_beside_old_claims_and_roll_back(release: HelmRelease, client: ClientPod) -> None:
    old_generation, discarded_earlier = release.values["generation"], set(client.discarded)
    saved = save_backup(release, client)
    in_old_cluster = client.acknowledged()
    restore_backup(release, client, saved)
    generation = release.values["generation"]

    # The rollout of the first revision stops at one pod of each role. The others refuse too when they are replaced.
    release.apply("generation=0", "bootstrap=true", wait=False)
    refusal = f"this volume has seen generation {generation}"
    wait_for_log(release, (CORE_PODS[-1], DATA_PODS[-1]), refusal)
    release.kubectl(f"delete pod {NODES}")
    wait_for_log(release, CORE_PODS + DATA_PODS, refusal)
    client.check_nothing_is_served()

    release.apply(f"generation={generation}", "bootstrap=false", wait=False)
    release.kubectl(f"delete pod {NODES}")
    check_recovered(release, client)

    # The old cluster still has the writes that the restore has discarded.
    in_old_cluster |= client.discarded
    client.discarded = discarded_earlier
    release.apply(f"generation={old_generation}", f"abandonedGenerations[0]={generation}", wait=False)
    release.kubectl(f"delete pod {NODES}")
    check_cluster_was_replaced(release, client, client.acknowledged() - in_old_cluster)
    assert client.clusters()[-1] == client.clusters()[-3]


def test_lose_all_volumes(release: HelmRelease, client: ClientPod) -> None:
    saved = save_backup(release, client)
    release.kubectl("delete pvc --wait=false " + " ".join(f"data-{pod}" for pod in CORE_PODS + DATA_PODS))
    diagnose = "(kubectl -n quorate exec quorate-0 -- quorate doctor || true) | grep 'no node has any data'"
    for values in ((), ("generation=0", "bootstrap=true")):  # A rollback must not form an empty cluster either.
        release.apply(*values, wait=False)
        release.kubectl(f"delete pod {NODES}")
        release.kubernetes.wait_until_succeeds(diagnose)
        client.check_nothing_is_served()
    release.apply("bootstrap=false", wait=False)
    restore_backup(release, client, saved)


def test_scale_the_data_nodes(release: HelmRelease, client: ClientPod) -> None:
    release.apply("dataNodes.replicas=3")
    wait_until_settled(release, MEMBERS | {102: "data"})
    client.check_nothing_is_lost()

    release.apply("dataNodes.replicas=1", wait=False)  # Two pods drain their nodes at the same time.
    release.kubectl(f"wait --for delete pod quorate-data-101 quorate-data-102 {TIMEOUT}")
    wait_until_settled(release, VOTERS | {100: "data"})
    release.kubectl("delete pvc data-quorate-data-101 data-quorate-data-102")
    client.check_nothing_is_lost()

    release.apply("dataNodes.replicas=2")  # The new pod has the ID of a removed node.
    check_recovered(release, client)


def test_agent_serves_its_machine(release: HelmRelease, kubernetes: Kubernetes) -> None:
    release.as_operator(documented_script("consul-agent.md", "agent-credentials.sh"))
    kubernetes.shell("""
        kubectl create namespace quorate-agents
        kubectl label namespace quorate-agents pod-security.kubernetes.io/enforce=privileged
        kubectl -n quorate-agents create secret generic quorate-agent --from-file=agent
    """)
    release.apply("agents.enabled=true", "agents.namespace=quorate-agents")
    rollout = "kubectl -n quorate-agents rollout"
    kubernetes.shell(f"{rollout} status daemonset quorate-agent {TIMEOUT}")

    anonymous = f"CONSUL_HTTP_ADDR={MACHINE_IP}:8500 consul"
    consul = f"CONSUL_HTTP_TOKEN_FILE=management.token {anonymous}"
    resolve = f"dig +short @{MACHINE_IP} -p 8600 web.service.consul | grep -Fx {MACHINE_IP}"
    kubernetes.shell(f"{consul} kv put greeting hello; {consul} services register -name web -port 80")
    kubernetes.wait_until_succeeds(resolve)
    with pytest.raises(AssertionError, match="403"):
        kubernetes.shell(f"{anonymous} kv put greeting overwritten")

    kubernetes.shell(f"{rollout} restart daemonset quorate-agent; {rollout} status daemonset quorate-agent {TIMEOUT}")
    assert kubernetes.shell(f"{consul} kv get greeting") == "hello\n"
    assert kubernetes.shell(f"{consul} catalog services -node {MACHINE_NAME}") == "web\n"
    kubernetes.wait_until_succeeds(resolve)
    release.apply("agents.enabled=false")
    kubernetes.shell("kubectl -n quorate-agents delete daemonset quorate-agent")


def test_scheduled_backups_are_valid(release: HelmRelease) -> None:
    inspect = "quorate snapshot inspect $(ls -t /var/backups/quorate/*.quorate | head -1)"
    release.kubernetes.wait_until_succeeds(f"kubectl -n quorate exec quorate-0 -- sh -c '{inspect}'")

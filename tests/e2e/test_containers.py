"""Tests the Helm chart, the Compose file and the agent's unit, following their pages in docs/operations."""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import uuid
from collections.abc import Callable
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import quorate
from quorate.node.config.variables import resolve_config
from tests.support.consul_http import call_consul
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually, running
from tests.support.e2e.containers import ENTRYPOINT, IMAGE_USER, Container, ContainerSpec, Network, run_isolated, shell
from tests.support.e2e.daemon_set import DaemonSet
from tests.support.e2e.kubernetes import ApiError, ApiServer
from tests.support.e2e.stateful_set import TIMEOUT_S, StatefulSet
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.helm import ALL_FEATURES, CHART, HOST_IP, NODE_NAME, HelmError, find, helm, pod_variables, render
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scaled(900))]

SECRETS = {f"quorate-{name}": Path(name) for name in ("ca", "tls", "data-tls", "consul", "agent")}
SERVICE = "quorate.quorate.svc"
ACCOUNTS = "/api/v1/namespaces/quorate/serviceaccounts"
STATEFUL_SETS = "/apis/apps/v1/namespaces/quorate/statefulsets"


def test_api_server_accepts_the_chart(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))
    # The custom resources of cert-manager and the Prometheus Operator are not defined here.
    values = ALL_FEATURES | {"tls": {}, "monitoring": {"dashboard": {"enabled": True}}}
    objects = render(values)
    require_program("kube-apiserver")
    [node] = make_cluster(1, services=("etcd",)).start().nodes
    # The controller that creates each namespace's service account does not run.
    flags = ["--disable-admission-plugins=ServiceAccount"]
    api = ApiServer(tmp_path / "api", [f"http://{node.config.listen['etcd']}"], flags)

    def create(item: dict[str, object]) -> None:
        resource = f"{item['kind']}s".lower()
        api.call("POST", f"/api/v1/namespaces/quorate/{resource}?fieldValidation=Strict", item)

    def upgrade(assignments: str) -> None:
        # Server-side apply rejects unknown fields.
        options = ["--install", "--server-side=true", "--namespace=quorate", f"--set={assignments}"]
        helm("upgrade", "quorate", CHART, *options, *api.helm_options(), values=values)

    try:
        api.start()
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "quorate", "labels": labels}})
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "quorate-agents"}})
        upgrade("bootstrap=true")

        # Pod Security is enforced on pods only, so create what the StatefulSet controller would.
        [spec, data_spec] = [item["spec"] for item in objects if item["kind"] == "StatefulSet"]
        [claim] = spec["volumeClaimTemplates"]
        create(claim)
        name, pod_spec = claim["metadata"]["name"], spec["template"]["spec"]
        pod_spec["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "quorate-0"}}
        with pytest.raises(ApiError, match="violates PodSecurity"):
            create({**pod, "spec": {**pod_spec, "securityContext": {}}})
        with pytest.raises(ApiError, match="unknown field"):
            create({**pod, "spec": {**pod_spec, "misspelled": True}})
        create({**pod, "spec": pod_spec})

        # The hook gets a token that is bound to its pod, and the certificate with which to verify the server.
        data_pod_spec = data_spec["template"]["spec"]
        data_pod_spec["volumes"].append(pod_spec["volumes"][-1])
        create({**pod, "metadata": {"name": "quorate-data-101"}, "spec": data_pod_spec})
        token = issue_token(api, data_pod_spec["serviceAccountName"], "quorate-data-101")
        check_drain_permissions(api, token)
        (tmp_path / "token").write_text(token)
        (tmp_path / "hooks.py").write_text(find(objects, "ConfigMap", "quorate-hooks")["data"]["hooks.py"])
        shutil.copy(tmp_path / "api" / "apiserver.crt", tmp_path / "ca.crt")
        check_hooks(api, tmp_path / "hooks.py", upgrade)
        maintenance = api.call("GET", "/apis/apps/v1/namespaces/quorate/deployments/quorate-maintenance")["spec"]
        assert maintenance["replicas"] == 1
        create({**pod, "metadata": {"name": "maintenance"}, "spec": maintenance["template"]["spec"]})
    finally:
        api.close()


def check_unsafe_upgrades(upgrade: Callable[[str], None]) -> None:
    """Check the refusals that depend on the installed release, and leave that release in maintenance."""
    for assignments, message in [
        ("fullnameOverride=other", "empty volumes"),
        ("cluster=other", "cannot change"),
        ("core.replicas=5", "must join"),
        ("bootstrap=false,core.replicas=1,removedMembers={1}", "quorate member remove 2"),
        ("dataNodes.enabled=false", "quorate member remove 100"),
    ]:
        with pytest.raises(HelmError, match=message):
            upgrade(assignments)
    upgrade(
        "bootstrap=false,core.replicas=1,removedMembers={1,2},maintenance.enabled=true,core.updateStrategy=OnDelete"
    )
    with pytest.raises(HelmError, match="cannot return to true"):
        upgrade("core.replicas=1")


def issue_token(api: ApiServer, account: str, pod: str = "") -> str:
    spec = {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod}} if pod else {}
    return str(api.call("POST", f"{ACCOUNTS}/{account}/token", {"spec": spec})["status"]["token"])


def check_drain_permissions(api: ApiServer, token: str) -> None:
    """Check that the token allows only two reads more than that of an account without roles."""
    api.call("POST", ACCOUNTS, {"metadata": {"name": "unprivileged"}})
    unprivileged = issue_token(api, "unprivileged")

    def rules(bearer: str, namespace: str) -> list[object]:
        path, review = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", {"spec": {"namespace": namespace}}
        status = api.call("POST", path, review, authorization=f"Bearer {bearer}")["status"]
        return [*status["resourceRules"], *status["nonResourceRules"]]

    def extra_rules(namespace: str) -> list[object]:
        common = rules(unprivileged, namespace)
        return [rule for rule in rules(token, namespace) if rule not in common]

    machines = {"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"]}
    eventually(lambda: len(extra_rules("quorate")) >= 2, "the roles are in effect", TIMEOUT_S)
    assert extra_rules("quorate") == [
        machines,
        {"verbs": ["get"], "apiGroups": ["apps"], "resources": ["statefulsets"], "resourceNames": ["quorate-data"]},
    ]
    assert extra_rules("quorate-agents") == [machines]
    for method, path in [
        ("GET", STATEFUL_SETS),
        ("GET", f"{STATEFUL_SETS}/quorate"),
        ("PUT", f"{STATEFUL_SETS}/quorate-data/scale"),
        ("DELETE", f"{STATEFUL_SETS}/quorate-data"),
        ("GET", "/api/v1/namespaces/quorate/secrets/quorate-tls"),
    ]:
        with pytest.raises(ApiError, match="HTTP 403"):
            api.call(method, path, authorization=f"Bearer {token}")


def check_hooks(api: ApiServer, hook: Path, upgrade: Callable[[str], None]) -> None:
    """Run the second data pod's hooks against the API server. Only the address that it connects to is replaced."""
    connect = socket.create_connection
    environment = {"NODE_NAME": NODE_NAME, "POD_NAMESPACE": "quorate", "POD_NAME": "quorate-data-101", "no_proxy": "*"}
    with (
        patch.dict(os.environ, environment),
        patch("socket.create_connection", lambda _, *options: connect(("127.0.0.1", api.port), *options)),
    ):
        hooks = runpy.run_path(str(hook))
        for replicas in (2, 1):
            upgrade(f"dataNodes.replicas={replicas}")
            assert hooks["is_scaled_away"]() == (replicas == 1)
        check_unsafe_upgrades(upgrade)
        assert not hooks["is_scaled_away"](), "maintenance drains no node"

        api.call("POST", "/api/v1/nodes", {"metadata": {"name": NODE_NAME, "labels": {"zone": "eu-1"}}})
        file = hook.with_name("zone.toml")
        with pytest.raises(SystemExit, match="has no label rack"):
            hooks["write_zone"]("rack", file)
        hooks["write_zone"]("zone", file)
    assert resolve_config(file, pod_variables(render({}), "quorate", 0), {}).placement.zone == "eu-1"


def test_data_node_pods_join_and_are_drained_by_scaling(tmp_path: Path) -> None:
    require_program("helm")
    run_isolated(scale_data_nodes, tmp_path)


def scale_data_nodes(directory: Path) -> None:
    """Each shard has one replica, so a pod that left without a drain would take its data along."""
    code = (ROOT / "tests" / "support" / "e2e" / "documents.py").read_text()
    values = {
        "services": ["etcd", "objects"],
        "objects": {"code": "documents.py", "files": {"documents.py": code}},
        "dataNodes": {"enabled": True},
        "settings": {"etcd": {"max_txn_ops": 256}},
    }
    run_script("kubernetes.md", "certs.sh")
    run_script("data-nodes.md", "data-certs.sh")
    shell("quorate certs node 999 kubernetes.default.svc; mkdir api; cp ca/ca.pem api/ca.crt")
    core = StatefulSet(Network(directory), values, SECRETS)
    data = StatefulSet(core.network, values, SECRETS | {"kube-root-ca.crt": Path("api")}, "quorate-data")
    stateful_set = serve_api_files(core.network) / "apis/apps/v1/namespaces/quorate/statefulsets/quorate-data"
    stateful_set.parent.mkdir(parents=True)
    for index in range(3):
        core.start(index)
        data.start(100 + index)
    core.wait_until_ready(0)
    eventually(partial(operate, core, "shard reshard --shards 6 --replicas 1"), "there are shards", TIMEOUT_S, 1)
    for index in data.pods:
        data.wait_until_ready(index)
    context = ssl.create_default_context(cafile="ca/ca.pem")
    context.load_cert_chain("quorate-certs/operator-ann.pem", "quorate-certs/operator-ann.key")

    def replica_counts() -> dict[int, int]:
        with urlopen("https://quorate-0.quorate-nodes.quorate.svc:4181/shards", context=context) as response:
            return {node["node"]: node["replica_count"] for node in json.load(response)["nodes"]}

    eventually(lambda: [*replica_counts().values()] == 6 * [1], "every node has its share", TIMEOUT_S, 0.5)
    assert core.pods[0].execute(["sh", "-c", "quorate doctor | grep 'the shared settings are equal'"])
    assert not data.pods[100].execute(["quorate", "member", "remove", "101"]), "a data pod is no operator"
    stateful_set.write_text(json.dumps({"spec": data.spec | {"replicas": 1}}))
    for index in (101, 102):
        threading.Thread(target=data.run_pre_stop_hook, args=[index], daemon=True).start()
    assert data.run_pre_stop_hook(100), "this pod only restarts"
    assert [data.pods[index].process.exit_code(TIMEOUT_S) for index in (101, 102)] == [0, 0]
    eventually(lambda: [*replica_counts()] == [0, 1, 2, 100], "the surplus nodes have left", TIMEOUT_S, 0.5)
    eventually(partial(data.pods[100].execute, ["quorate", "status"]), "the cluster is healthy", TIMEOUT_S)


def serve_api_files(network: Network) -> Path:
    """Return a directory whose files stand in for the Kubernetes API."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("quorate-certs/node-999.pem", "quorate-certs/node-999.key")
    server = ThreadingHTTPServer(("10.244.0.1", 443), partial(SimpleHTTPRequestHandler, directory="served"))
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    network.publish([("10.244.0.1", "kubernetes.default.svc")])
    return Path("served")


def test_pods_lose_no_write_in_the_documented_operations(tmp_path: Path) -> None:
    require_program("helm")
    run_isolated(operate_pods, tmp_path)


def run_script(page: str, name: str) -> None:
    shell(re.findall(rf"# {name}\n(.*?)```", (ROOT / "docs" / "operations" / page).read_text(), re.DOTALL)[0])


def install(directory: Path, **values: object) -> StatefulSet:
    run_script("kubernetes.md", "certs.sh")
    pods = StatefulSet(Network(directory), values, SECRETS)
    pods.start(0)
    assert not pods.probe(pods.pods[0], "readinessProbe")
    assert pods.spec["podManagementPolicy"] == "Parallel", "the first pod cannot become ready on its own"
    for index in range(1, pods.spec["replicas"]):
        pods.start(index)
    for index in pods.pods:
        pods.wait_until_ready(index)
    eventually(partial(pods.pods[0].execute, ["quorate", "status"]), "the cluster is healthy", TIMEOUT_S)
    os.environ.update(credentials("client-shop"), QUORATE_URL=f"{SERVICE}:2379")
    return pods


def operate_pods(directory: Path) -> None:
    pods = install(directory)
    acknowledged: list[str] = []
    with running(partial(write_continuously, acknowledged), count=3):
        pods.values["bootstrap"] = False
        pods.load()
        for index in (2, 1, 0):
            replace_pod(pods, index, acknowledged)
        renew_certificate(pods)
        revoke_certificate(pods)
        replace_pod(pods, 1, acknowledged, loses_volume=True)
        add_nodes(pods, acknowledged)

    for index in pods.pods:
        os.environ["QUORATE_URL"] = f"quorate-{index}.quorate-nodes.quorate.svc:2379"
        with quorate.Client(timeout=TIMEOUT_S) as client:
            stored = {entry.key for entry in client.scan("written/")}
        assert not set(acknowledged) - stored, f"node {index} has lost writes"
    print(f"{len(acknowledged)} acknowledged writes are on all {len(pods.pods)} nodes")


def credentials(holder: str) -> dict[str, str]:
    files = {"QUORATE_CA": "ca.pem", "QUORATE_CERT": f"{holder}.pem", "QUORATE_KEY": f"{holder}.key"}
    return {name: f"quorate-certs/{file}" for name, file in files.items()}


def write_continuously(acknowledged: list[str], stopping: threading.Event) -> None:
    """Write distinct keys. A write that is in flight when its pod stops may have an unknown outcome."""
    with quorate.Client(timeout=TIMEOUT_S) as client:
        while not stopping.wait(0.05):
            key = f"written/{uuid.uuid4()}"
            try:
                client.put(key, "value")
            except quorate.OutcomeUnknown as error:
                print(error)
            else:
                acknowledged.append(key)


def wait_for_writes(acknowledged: list[str]) -> None:
    target = len(acknowledged) + 50
    eventually(lambda: len(acknowledged) >= target, "more writes are acknowledged", TIMEOUT_S)


def replace_pod(pods: StatefulSet, index: int, acknowledged: list[str], *, loses_volume: bool = False) -> None:
    wait_for_writes(acknowledged)
    pods.delete(index)
    wait_for_writes(acknowledged)
    if loses_volume:
        shutil.rmtree(pods.volume("data", index))
    pods.start(index)
    pods.wait_until_ready(index)


def issue_certificate(pods: StatefulSet, index: int) -> None:
    shell(f"quorate certs node {index} quorate-{index}.quorate-nodes.quorate.svc {SERVICE} 127.0.0.1")
    shell("cp quorate-certs/node-* tls")
    pods.update_secrets()


def renew_certificate(pods: StatefulSet) -> None:
    issue_certificate(pods, 0)
    address, renewed = (pods.pods[0].address, 4181), Path("tls/node-0.pem").read_text()
    eventually(lambda: ssl.get_server_certificate(address) == renewed, "the new certificate is served", TIMEOUT_S, 0.5)


def revoke_certificate(pods: StatefulSet) -> None:
    shell("quorate certs client thief && quorate certs revoke client-thief && cp quorate-certs/crl.pem ca")
    pods.update_secrets()
    context = ssl.create_default_context(cafile="ca/ca.pem")
    context.load_cert_chain("quorate-certs/client-thief.pem", "quorate-certs/client-thief.key")

    def is_rejected() -> bool:
        try:
            urlopen("https://quorate-0.quorate-nodes.quorate.svc:2379/version", context=context).close()
        except OSError:
            return True
        return False

    eventually(is_rejected, "the revoked certificate is rejected", TIMEOUT_S, 0.5)


def operate(pods: StatefulSet, command: str) -> bool:
    """Run a command as through `kubectl port-forward`, where no name of the cluster resolves."""
    script = ["unshare", "--mount", "sh", "-ec", f"umount /etc/hosts; quorate {command}"]
    environment = os.environ | credentials("operator-ann")
    environment.pop("QUORATE_URL", None)
    return subprocess.run([*pods.pods[0].enter_network, *script], env=environment).returncode == 0


def add_nodes(pods: StatefulSet, acknowledged: list[str]) -> None:
    pods.values["core"] = {"replicas": 5}
    pods.load()
    for index in (3, 4):
        issue_certificate(pods, index)
        pods.start(index)
    for index in (3, 4):
        assert not pods.probe(pods.pods[index], "readinessProbe"), "the rollout must wait for the new members"
        add_member(pods, index)
        pods.wait_until_ready(index)
    replace_pod(pods, 2, acknowledged)  # A founding member restarts with the longer list.
    wait_for_writes(acknowledged)


def test_pods_recover_from_a_full_restart_rescaling_and_lost_volumes(tmp_path: Path) -> None:
    require_program("helm")
    run_isolated(recover_pods, tmp_path)


def recover_pods(directory: Path) -> None:
    pods = install(directory)
    pods.values["bootstrap"] = False
    pods.load()
    with quorate.Client(timeout=TIMEOUT_S) as client:
        client.put("greeting", "hello")

    # Every pod gets a new address at once (hashicorp/consul#1580), and `fsGroup` changes the mode of every file.
    for index in range(3):
        pods.delete(index)
        shell(f"chmod -R g+rwX {pods.volume('data', index)}")
    for index in range(3):
        pods.start(index)
    assert_greeting(pods)

    # A StatefulSet that shrinks and grows again reuses the ID and the name of a removed node.
    eventually(partial(operate, pods, "member remove 2 --force"), "node 2 is removed", TIMEOUT_S, 1)
    pods.pods.pop(2).process.exit_code(TIMEOUT_S)
    shutil.rmtree(pods.volume("data", 2))
    add_member(pods, 2)
    assert_greeting(pods)

    assert operate(pods, f"snapshot save {directory}/backup.quorate")
    page = (ROOT / "docs" / "operations" / "kubernetes.md").read_text().replace("\\\n", "")
    raise_generation_by_mistake(pods)
    *recover, restore = re.findall(r"deploy/quorate-maintenance -- sh -c '(.*)'", page)
    recover_lost_volumes(pods, [1, 2], "the quorum is lost: nodes 1, 2", recover, generation=2)
    check_rollback_is_refused(pods)
    recover_lost_volumes(pods, [0, 1, 2], "no node has any data", [restore], generation=3)


def raise_generation_by_mistake(pods: StatefulSet) -> None:
    """The rollout replaces one pod. The others must not resync it, which would invalidate its old directory."""
    pods.delete(2)
    pods.values["generation"] = 1
    pods.load()
    pods.start(2)
    eventually(lambda: "`secret_file`" in Path("quorate-2.log").read_text(), "the peers reject the node", TIMEOUT_S)
    pods.delete(2)
    pods.values |= {"generation": 0, "abandonedGenerations": [1]}
    pods.load()
    pods.start(2)
    assert_greeting(pods)


def check_rollback_is_refused(pods: StatefulSet) -> None:
    """Return to the values of the installation, and roll forward again."""
    first_revision = StatefulSet(pods.network, {}, SECRETS)
    for index in (2, 0):
        pods.delete(index)
        assert first_revision.start_container(index).process.exit_code(TIMEOUT_S) == 1
        assert "this volume has seen generation 2" in Path(f"quorate-{index}.log").read_text()
        pods.start(index)
    assert_greeting(pods)


def recover_lost_volumes(
    pods: StatefulSet, lost: list[int], diagnosis: str, commands: list[str], generation: int
) -> None:
    """Follow "Recover from lost volumes". `commands` are those that the page runs in the maintenance pod."""
    for index in lost:
        pods.delete(index)
        shutil.rmtree(pods.volume("data", index))
    for index in lost:
        pods.start(index)
    for pod in pods.pods.values():
        is_diagnosed = partial(pod.execute, ["sh", "-c", f"quorate doctor | grep '{diagnosis}'"])
        eventually(is_diagnosed, f"doctor names the cause in {pod.spec.name}", TIMEOUT_S, 1)
    for index in range(3):
        pods.delete(index)
    pods.values["generation"] = generation
    pods.load()
    maintenance = pods.start_maintenance_pod()
    shell(f"install -m 644 backup.quorate {maintenance.spec.mounts['/tmp']}")
    for command in commands:
        assert maintenance.execute(["sh", "-c", f"exec < /tmp/backup.quorate; {command}"])
    maintenance.process.assert_running()
    maintenance.process.kill()
    for index in range(3):
        pods.start(index)
    pods.wait_until_ready(0)
    for index in (1, 2):
        add_member(pods, index)
    assert_greeting(pods)


def peer_address(index: int) -> str:
    return f"quorate-{index}.quorate-nodes.quorate.svc:3181"


def add_member(pods: StatefulSet, index: int) -> None:
    eventually(partial(operate, pods, f"member add {index} {peer_address(index)}"), "it is a learner", TIMEOUT_S, 1)
    if index not in pods.pods:
        pods.start(index)
    eventually(partial(operate, pods, f"member promote {index}"), "it is a voter", TIMEOUT_S, 1)


def assert_greeting(pods: StatefulSet) -> None:
    for index in pods.pods:
        pods.wait_until_ready(index)
    with quorate.Client(timeout=TIMEOUT_S) as client:
        assert client.get("greeting") is not None


@pytest.mark.needs("dig")
def test_agent_pod_keeps_its_lock_when_replaced_and_stays_live_without_servers(tmp_path: Path) -> None:
    require_program("helm")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "consul").symlink_to(require_program("consul"))
    run_isolated(operate_agent_pod, tmp_path)


def operate_agent_pod(directory: Path) -> None:
    page = (ROOT / "docs" / "operations" / "consul-agent.md").read_text()
    shell(re.findall(r"\$ (.*> management.token.*)", page)[0])
    shell("mkdir consul; cp management.token consul")
    servers = install(directory, services=["etcd", "consul"], agents={"enabled": True})
    [script] = re.findall(r"# agent-credentials\.sh\n(.*?)```", page, re.DOTALL)
    subprocess.run([*servers.pods[0].enter_network, "sh", "-c", f"PATH=$PWD/bin:$PATH\n{script}"], check=True)
    agent = DaemonSet(servers.network, servers.values, SECRETS)
    management_token = Path("management.token").read_text()

    def call(method: str, path: str, body: object = None, token: str = management_token) -> Any:
        return call_consul(f"{agent.pod.address}:8500", method, path, body, token)

    def has_joined() -> bool:
        return agent.probe("readinessProbe") and call("GET", "agent/self")["Stats"]["agent"]["registered"] == "true"

    agent.start()
    eventually(has_joined, "the agent has joined", TIMEOUT_S, 0.2)
    for path in ("kv/leader", "agent/leave", "acl/bootstrap"):
        with pytest.raises(HTTPError, match="403"):
            call("PUT", path, token="")
    call("PUT", "agent/service/register", {"Name": "web"})
    session = call("PUT", "session/create", {})["ID"]
    assert call("PUT", f"kv/leader?acquire={session}")
    node = call("GET", f"catalog/node/{NODE_NAME}")["Node"]

    # The servers are paused, so that the agent's timeout does not depend on the speed of this machine.
    agent.delete()
    for server in servers.pods.values():
        server.process.send(signal.SIGSTOP)
    agent.start()
    assert not agent.probe("readinessProbe") and agent.probe("livenessProbe")
    for server in servers.pods.values():
        server.process.send(signal.SIGCONT)
    eventually(has_joined, "the new agent has joined", TIMEOUT_S, 0.2)
    assert call("GET", f"catalog/node/{NODE_NAME}")["Node"] == node
    assert call("GET", "kv/leader")[0]["Session"] == session
    dig = f"dig +short -p 8600 @{agent.pod.address} web.service.consul"
    eventually(lambda: subprocess.getoutput(dig) == HOST_IP, "the service resolves", TIMEOUT_S, 0.2)


def test_commands_of_the_agent_unit_start_and_reload_an_agent(tmp_path: Path) -> None:
    run_isolated(operate_agent_unit, tmp_path)


def operate_agent_unit(directory: Path) -> None:
    unit = (ROOT / "deploy" / "quorate-agent.service").read_text().replace("/opt/quorate/bin/", "")
    start, *reload = re.findall(r"^Exec(?:Start|Reload)=(.*)", unit, re.MULTILINE)
    [state] = re.findall(r"^StateDirectory=(.*)", unit, re.MULTILINE)
    shell(f"mkdir config; install -d -m 700 -o {IMAGE_USER} state")
    # A migrated host's files name Consul's data directory, which the unit's user cannot write to.
    Path("config/consul.hcl").write_text('data_dir = "/opt/consul" client_addr = "0.0.0.0" retry_join = ["10.244.0.1"]')
    mounts = {"/etc/consul.d": directory / "config", f"/var/lib/{state}": directory / "state"}
    agent = Container(Network(directory), ContainerSpec("agent", ["sh", "-c", f"exec {start}"], {}, mounts))
    eventually(lambda: "serving HTTP" in Path("agent.log").read_text(), "the agent has started", TIMEOUT_S)
    for setting, is_valid in (("misspelled", False), ("name", True)):
        Path("config/web.hcl").write_text(f'service {{ {setting} = "web" }}')
        assert agent.execute(["sh", "-ec", "\n".join([f"MAINPID={agent.process.pid}", *reload])]) == is_valid
    eventually(lambda: "web" in call_consul(f"{agent.address}:8500", "GET", "agent/services"), "it has reloaded")
    agent.stop(TIMEOUT_S)


@pytest.mark.needs("curl", "etcdctl")
def test_compose_services_form_a_cluster(tmp_path: Path) -> None:
    command = [
        require_program("docker-compose"),
        "-f",
        str(ROOT / "deploy" / "compose.yaml"),
        "config",
        "--format=json",
    ]
    (tmp_path / "compose.json").write_bytes(subprocess.check_output(command))
    run_isolated(start_compose_services, tmp_path)


def start_compose_services(directory: Path) -> None:
    services = json.loads((directory / "compose.json").read_text())["services"]
    (build,) = (service["build"] for service in services.values() if "build" in service)
    assert Path(build["context"], build["dockerfile"]).is_file()
    network, containers = Network(directory), {}
    for name, service in services.items():
        assert all(port["host_ip"] == "127.0.0.1" for port in service["ports"])
        mounts = {volume["target"]: directory / volume["source"] for volume in service["volumes"]}
        for volume in mounts.values():  # A new volume inherits the owner and mode of the directory in the image.
            volume.mkdir(0o700)
            os.chown(volume, IMAGE_USER, IMAGE_USER)
            (volume / "lost+found").mkdir(0o700)  # If the volume is a whole file system, this belongs to root.
        spec = ContainerSpec(name, [*ENTRYPOINT, *service["command"]], service["environment"], mounts)
        containers[name] = Container(network, spec)
        network.publish([(container.address, host) for host, container in containers.items()])
    for name, container in containers.items():
        check = partial(container.execute, services[name]["healthcheck"]["test"][1:])
        eventually(check, f"{name} is healthy", TIMEOUT_S, 1)
    eventually(partial(containers["quorate-0"].execute, ["quorate", "status"]), "the cluster is healthy", TIMEOUT_S)
    with quorate.Client("quorate-0:2379") as first, quorate.Client("quorate-2:2379") as last:
        first.put("greeting", "hello")
        assert last.get("greeting") is not None
    for command in ("user add root:secret", "user grant-role root root", "auth enable"):
        subprocess.run(["etcdctl", "--endpoints=quorate-0:2379", *command.split()], check=True)
    eventually(partial(containers["quorate-0"].execute, ["quorate", "status"]), "the status is public", TIMEOUT_S)
    shell("curl -sf --noproxy '*' quorate-0:4181/metrics | grep '^quorate_ready 1'")
    shell("curl -s --noproxy '*' quorate-0:4181/backup | grep 'authentication required'")
    assert containers["quorate-0"].execute(["quorate", "snapshot", "save", "/var/lib/quorate/backup.quorate"])
    for container in containers.values():
        container.stop(15)

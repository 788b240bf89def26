"""Tests what the Helm chart renders and refuses. `tests/e2e/test_containers.py` installs it and runs its pods."""

from __future__ import annotations

import json
import re
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import yaml

from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.node.config.access import optional_credentials, required_credentials
from quorate.node.config.config import SETTING_KEYS, NodeConfig, config_to_dict
from quorate.node.config.variables import ignored_variables, resolve_config
from quorate.node.host.memory_limit import client_memory_bytes, needed_memory_bytes, quota_bytes
from quorate.services.common.quota import StorageQuota
from quorate.services.registry import SERVICES
from scripts.chart_schema import MANAGED_SETTINGS, SCHEMA_FILE, render_schema
from tests.support.deploy_metrics import DEPLOY
from tests.support.doc_pages import Page
from tests.support.helm import ALL_FEATURES, CHART, NODE_NAME, HelmError, find, helm, pod_variables, render
from tests.support.paths import ROOT

OBJECTS = "services={objects},objects.code=/app/shop.py"


@pytest.fixture(scope="module")
def objects() -> list[Any]:
    return render(ALL_FEATURES)


def load_config(objects: list[Any], stateful_set: str = "quorate", index: int = 0) -> NodeConfig:
    variables = pod_variables(objects, stateful_set, index)
    assert not ignored_variables(variables)
    return resolve_config(None, variables, {})


def pod_templates(objects: list[Any]) -> dict[str, Any]:
    return {each["metadata"]["name"]: each["spec"]["template"] for each in objects if each["kind"].endswith("Set")}


def test_schema_is_up_to_date() -> None:
    assert {*MANAGED_SETTINGS} <= {*SETTING_KEYS}
    is_current = SCHEMA_FILE.read_text() == render_schema()
    assert is_current, "run `python -m scripts.chart_schema`"


@pytest.mark.parametrize("values", [{}, ALL_FEATURES], ids=["defaults", "all-features"])
def test_chart_passes_strict_lint(values: dict[str, Any]) -> None:
    helm("lint", "--strict", CHART, values=values)


@pytest.mark.parametrize(
    ("assignments", "message"),
    [
        ("replicaCount=3", "replicaCount"),
        ("tls.certManager.enable=true", "'enable' not allowed"),
        ("tls.enabled=null", "missing property 'enabled'"),
        ("core.replicas=4", "/core/replicas"),
        ("core.storage.size=ten", "/core/storage/size"),
        ("core.extraEnv[0].name=QUORATE_JOIN", "/core/extraEnv/0/name"),
        ("dataNodes.extraEnv[0].name=QUORATE_ADMIN_TOKEN", "/dataNodes/extraEnv/0/name"),
        ("services={redis}", "/services/0"),
        ("services={objects}", "/objects/code"),
        ("services={objects},objects.code=shop.py", "a key of objects.files"),
        ("settings.limits.max_conections=5", "max_conections"),
        ("settings.timing.election_timeout_ms=1", "/settings/timing/election_timeout_ms"),
        ("settings.admin.operator_token_file=/tokens", "operator_token_file"),
        ("settings.zookeeper.super_digest=secret", "super_digest"),
        ("dataNodes.enabled=true", "/services"),
        (f"{OBJECTS},dataNodes.enabled=true,tls.enabled=false", "/tls/enabled"),
        (f"{OBJECTS},dataNodes.enabled=true,dataNodes.replicas=98", "at most 100"),
        ("tls.dataSecret=quorate-tls", "must differ"),
        ("tls.certManager.enabled=true", "/issuerRef/name"),
        ("services={consul},agents.enabled=true,consul.acl.enabled=false", "/consul/acl/enabled"),
        ("backup.enabled=true", "/backup/existingClaim"),
        ("backup.s3.url=s3://backups", "/backup/enabled"),
        ("backup.enabled=true,backup.existingClaim=backups,backup.s3.url=s3://backups", "/backup/s3/url"),
        ("maintenance.enabled=true", "/bootstrap"),
        ("generation=1", "/bootstrap"),
        ("bootstrap=false,generation=1,abandonedGenerations={1}", "lists the current generation"),
        (f"{OBJECTS},dataNodes.enabled=true,core.extraEnv[0].name=QUORATE_OBJECTS_TOKEN_FILE", "in both"),
        (f"{OBJECTS},dataNodes.enabled=true,dataNodes.extraEnv[0].name=QUORATE_TLS_OBJECTS_CLIENT_CA", "in both"),
        ("service.type=LoadBalancer,tls.enabled=false", "/tls/enabled"),
        ("enabled=false", "condition: quorate.enabled"),
        ("tokens.objects.secret=shop", "/services"),
        ("tokens.operators.secret=staff,tls.enabled=false", "/tls/enabled"),
        ("tokens.observers.secret=staff,settings.admin.observer_token_file=/tokens", "replaces the setting"),
        (
            "tokens.operators.secret=staff,core.extraEnv[0].name=QUORATE_ADMIN_OPERATOR_TOKEN_FILE",
            "replaces the setting",
        ),
        ("removedMembers={2}", "lists node 2"),
    ],
)
def test_bad_values_are_refused(assignments: str, message: str) -> None:
    with pytest.raises(HelmError, match=message):
        render({}, f"--set={assignments}")


def test_defaults_require_certificates_and_fit_into_the_memory_limit() -> None:
    objects = render({})
    config = load_config(objects)
    assert config.tls and config.tls.ca and config.tls.client_ca and config.tls.crl and not config.insecure
    [container] = pod_templates(objects)["quorate"]["spec"]["containers"]
    limit_bytes = int(container["resources"]["limits"]["memory"].removesuffix("Gi")) << 30
    quotas = [quota_bytes(config, limit_bytes)] * len(SERVICES)
    assert needed_memory_bytes(quotas, client_memory_bytes(config, limit_bytes)) <= limit_bytes


def test_recommended_settings_for_one_service_fit_into_memory_at_the_hard_limit() -> None:
    page = Page(ROOT / "docs/operations/tuning.md")
    pattern = r"^\| (\d+) GiB \| `(\d+)` .* \| `(\d+)` .* \| (\d+) GiB \|$"
    rows = [[*map(int, row)] for row in re.findall(pattern, page.text, re.MULTILINE)]
    assert len(rows) == 4
    for memory_gib, quota, client_bytes, volume_gib in rows:
        hard_limit_bytes = StorageQuota(quota).hard_limit_bytes
        assert needed_memory_bytes([quota], client_bytes) + (384 << 20) <= memory_gib << 30
        assert 4 * hard_limit_bytes < volume_gib << 30
    [values] = [yaml.safe_load(block.code) for block in page.blocks if block.language == "yaml"]
    limits = load_config(render(values)).limits
    assert [limits.quota_bytes, limits.memory_bytes] == rows[1][1:3]


def test_values_reach_the_configuration(objects: list[Any]) -> None:
    core, data = load_config(objects), load_config(objects, "quorate-data", 101)
    assert (core.backup.destination, core.backup.s3_endpoint) == ("s3://backups/quorate", "https://s3.example.com")
    assert config_to_dict(core)["consul"].items() > ALL_FEATURES["settings"]["consul"].items()
    assert data.is_data_node and data.members[101].host == "quorate-data-101.quorate-nodes.quorate.svc"
    for config in (core, data):
        assert (config.limits.quota_bytes, config.placement.host) == (1 << 28, NODE_NAME)
        assert (config.audit.requests, config.audit.file) == (("writes",), Path("/tmp/$(POD_NAME)"))
        assert {"lb.example.com", "quorate.quorate.svc:2379", "quorate-objects.quorate.svc:8000"} < {
            *config.outbound.deny
        }


def test_both_roles_can_require_tokens() -> None:
    pod = {"extraEnv": [{"name": "QUORATE_OBJECTS_TOKEN_FILE", "value": "/tokens"}]}
    objects = render({"core": pod, "dataNodes": pod}, f"--set={OBJECTS},dataNodes.enabled=true")
    for config in (load_config(objects), load_config(objects, "quorate-data", 100)):
        assert config.service_configs["objects"].caller_token_file() == Path("/tokens")


def test_turning_off_client_certificates_keeps_the_other_credentials() -> None:
    values = ALL_FEATURES | {"tokens": {"objects": {"secret": "shop"}}}
    objects = render(values, "--set=tls.clientAuth=false,settings.optional_credentials={etcd.user}")
    core, data = load_config(objects), load_config(objects, "quorate-data", 100)
    assert required_credentials(core) == {"admin.login", "consul.acl", "consul.token", "objects.token"}
    assert required_credentials(data) == {"admin.login", "objects.token"}
    for config in (core, data):
        assert optional_credentials(config) == {"etcd.user", *(f"{service}.certificate" for service in SERVICES)}


@pytest.mark.parametrize(
    ("assignments", "optional"),
    [
        (OBJECTS, ()),
        ("services={consul},consul.acl.enabled=false", ("consul.acl", "consul.token")),
        (
            "tls.clientAuth=false,core.extraEnv[0].name=QUORATE_TLS_ETCD_CLIENT_CA,core.extraEnv[0].value=/ca.pem",
            ("consul.certificate", "objects.certificate", "zookeeper.certificate"),
        ),
        ("tls.enabled=false", ("admin",)),
        ("tls.enabled=false,settings.admin.observer_token_file=/tokens", ()),
        ("tls.enabled=false,settings.optional_credentials={admin,objects}", ("admin", "objects")),
    ],
)
def test_credentials_are_optional_only_if_a_value_says_so(assignments: str, optional: tuple[str, ...]) -> None:
    assert load_config(render({}, f"--set={assignments}")).optional_credentials == optional


def test_single_ipv6_node_without_tls_has_a_valid_configuration() -> None:
    backup = {"enabled": True, "existingClaim": "backups", "intervalSeconds": 2_592_000}
    config = load_config(render({"backup": backup}, "--set=core.replicas=1,tls.enabled=false,ipFamily=IPv6"))
    assert (config.tls, len(config.members), config.listen.peer.host) == (None, 1, "::")
    assert (config.backup.destination, config.backup.interval_s) == ("/var/backups/quorate", 2_592_000)


@pytest.mark.parametrize("release", ["shop", "1.2", "x" * 53])
def test_names_and_certificates_follow_the_release(release: str) -> None:
    objects = render(ALL_FEATURES | {"clusterDomain": "k8s.example"}, release=release, namespace="123")
    names = [each["metadata"]["name"] for each in objects if each["kind"] == "StatefulSet"]
    assert all(re.fullmatch("[a-z][a-z0-9-]{0,51}", name) for name in names)
    [scrape] = find(objects, "PodMonitor", names[0])["spec"]["podMetricsEndpoints"]
    for name, node, kind in zip(names, (2, 102), ("node", "data-node"), strict=True):
        config = load_config(objects, name, node)
        assert config.tls and config.members[node].host == f"{name}-{node}.{names[0]}-nodes.123.svc"
        certificate = find(objects, "Certificate", f"{names[0]}-node-{node}")["spec"]
        identity = CertificateIdentity.from_uris(certificate["uris"])
        assert identity and (identity.cluster, identity.kind, identity.node) == (config.cluster, kind, node)
        assert {config.members[node].host, scrape["tlsConfig"]["serverName"]} < {*certificate["dnsNames"]}
        assert (f"{names[0]}.123.svc.k8s.example" in certificate["dnsNames"]) == (kind == "node")
        items = [{"key": "tls.crt", "path": config.tls.cert.name}, {"key": "tls.key", "path": config.tls.key.name}]
        sources = pod_templates(objects)[name]["spec"]["volumes"][0]["projected"]["sources"]
        assert {"secret": {"name": certificate["secretName"], "items": items}} in sources


@pytest.mark.parametrize(
    ("overrides", "keys"),
    [
        ({}, {"quorate-node-100", "quorate-node-101", "quorate-node-102"}),
        ({"tls": {}, "backup": {"enabled": True, "existingClaim": "backups"}}, {"quorate-data-tls"}),
    ],
)
def test_data_pods_get_only_the_keys_of_data_nodes(overrides: dict[str, Any], keys: set[str]) -> None:
    objects = render(ALL_FEATURES | overrides)
    assert "Secret" not in {each["kind"] for each in objects}
    pod = json.dumps(pod_templates(objects)["quorate-data"])
    assert {*re.findall(r'"secret\w*": \{"\w+": "([^"]+)"', pod)} == {"quorate-ca", *keys}
    assert not re.findall("persistentVolumeClaim|_TOKEN|BACKUP", pod)
    assert find(objects, "Service")["spec"]["selector"]["app.kubernetes.io/component"] == "core"


@pytest.mark.parametrize(
    ("assignments", "restarted"),
    [
        ("bootstrap=false,dataNodes.replicas=2,abandonedGenerations={1},maintenance.node=1", set()),
        ("settings.log.level=error", {"quorate", "quorate-data"}),
        (r"objects.files.shop\.py=changed", {"quorate", "quorate-data"}),
        (r"agents.files.web\.hcl=changed", {"quorate-agent"}),
    ],
)
def test_upgrade_restarts_only_the_affected_pods(objects: list[Any], assignments: str, restarted: set[str]) -> None:
    before, after = pod_templates(objects), pod_templates(render(ALL_FEATURES, f"--set={assignments}"))
    assert {name for name in before if before[name] != after[name]} == restarted


@pytest.mark.parametrize("assignment", ["generation=1", "fullnameOverride=other"])
def test_no_service_selects_pods_with_other_data(objects: list[Any], assignment: str) -> None:
    changed = render(ALL_FEATURES, f"--set=bootstrap=false,{assignment}")
    for services, pods in product((objects, changed), repeat=2):
        labels = [pod["metadata"]["labels"].items() for pod in pod_templates(pods).values()]
        for selector in (each["spec"]["selector"] for each in services if each["kind"] == "Service"):
            assert any(selector.items() <= each for each in labels) == (services is pods)


def test_restore_needs_no_pruning_and_no_hook(objects: list[Any]) -> None:
    restoring = render(ALL_FEATURES, "--set=bootstrap=false,generation=1,maintenance.enabled=true")
    assert "helm.sh/hook" not in json.dumps(restoring)
    for before, after in zip(objects, restoring, strict=True):
        assert before["metadata"]["name"] == after["metadata"]["name"]
        if before["kind"] == "StatefulSet":
            assert before["spec"]["selector"] == after["spec"]["selector"]
            assert {*after["spec"]["persistentVolumeClaimRetentionPolicy"].values()} == {"Retain"}


def test_manifests_warn_only_while_bootstrap_is_true(objects: list[Any]) -> None:
    assert "bootstrap is true" in find(objects, "StatefulSet")["metadata"]["annotations"]["quorate/warning"]
    assert "bootstrap is true" not in json.dumps(render({"bootstrap": False}))


def test_monitoring_uses_the_shared_rules_and_dashboard(objects: list[Any]) -> None:
    assert find(objects, "PrometheusRule")["spec"] == yaml.safe_load((DEPLOY / "alerts.yml").read_text())
    [dashboard] = find(objects, "ConfigMap", "quorate-dashboard")["data"].values()
    assert json.loads(dashboard) == json.loads((DEPLOY / "grafana.json").read_text())


def test_network_policies_admit_the_documented_connections(objects: list[Any]) -> None:
    pods = pod_templates(objects)

    def selected(selector: Any) -> set[str]:
        labels = selector["matchLabels"].items()
        return {name for name, pod in pods.items() if labels <= pod["metadata"]["labels"].items()}

    policy = find(objects, "NetworkPolicy")["spec"]
    assert selected(policy["podSelector"]) == {"quorate", "quorate-data"}
    assert find(objects, "PodDisruptionBudget")["spec"]["selector"] == policy["podSelector"]
    sources = {
        port["name"]: [
            source
            for rule in policy["ingress"]
            if {"port": port["containerPort"]} in rule["ports"]
            for source in rule["from"]
        ]
        for port in pods["quorate"]["spec"]["containers"][0]["ports"]
    }
    assert sources["peer"] == [{"podSelector": policy["podSelector"]}] == sources["admin"][:1]
    assert sources["etcd"] == sources["zookeeper"] == sources["objects"] == [{"namespaceSelector": {}}]

    agents, policy = sources["consul"][1], find(objects, "NetworkPolicy", "quorate-agent")["spec"]
    assert agents["namespaceSelector"] == {"matchLabels": {"kubernetes.io/metadata.name": "quorate-agents"}}
    assert selected(agents["podSelector"]) == selected(policy["podSelector"]) == {"quorate-agent"}
    [rule], [agent] = policy["ingress"], pods["quorate-agent"]["spec"]["containers"]
    assert rule["from"] == [{"namespaceSelector": {"matchLabels": {"quorate-agent-access": "true"}}}]
    assert rule["ports"] == [{"port": port["containerPort"], "protocol": port["protocol"]} for port in agent["ports"]]


def test_empty_list_of_sources_opens_no_port() -> None:
    objects = render(ALL_FEATURES | {"networkPolicy": {"clients": [], "admin": [], "agentClients": []}})
    assert [len(rule["from"]) for rule in find(objects, "NetworkPolicy")["spec"]["ingress"]] == [1, 1]
    assert "ingress" not in find(objects, "NetworkPolicy", "quorate-agent")["spec"]


def test_all_containers_use_the_configured_image() -> None:
    image = {"repository": "registry.example.com:5000/quorate", "tag": "1"}
    objects = render(ALL_FEATURES | {"image": image, "bootstrap": False, "maintenance": {"enabled": True}})
    assert {*re.findall(r'"image": "([^"]+)"', json.dumps(objects))} == {"registry.example.com:5000/quorate:1"}

"""Tests the Helm chart as a dependency, the names of its nodes, and its tokens."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from quorate.node.config.config import config_to_dict
from quorate.node.config.variables import resolve_config
from tests.support.helm import ALL_FEATURES, CHART, HelmError, find, helm, pod_variables, render
from tests.support.paths import ROOT


def selectors(value: Any) -> list[dict[str, str]]:
    """Return every selector within a resource that refers to the pods of a release."""
    if isinstance(value, list):
        return [selector for item in value for selector in selectors(item)]
    if not isinstance(value, dict):
        return []
    own = [value[key] for key in ("selector", "matchLabels") if "app.kubernetes.io/instance" in value.get(key, {})]
    return own + selectors([*value.values()])


@pytest.mark.parametrize(
    ("release", "aliases"),
    [("shop", ("quorate", "locks")), ("quorate-locks-jobs", ("locks", "jobs")), ("x" * 53, ("myLocks", "my_jobs"))],
)
def test_conditional_dependencies_share_no_resource_or_pod(
    tmp_path: Path, release: str, aliases: tuple[str, str]
) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "quorate")
    dependencies = [
        {"name": "quorate", "version": "*", "alias": name, "condition": f"{name}.enabled"} for name in aliases
    ]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))

    def render_parent(*enabled: str) -> list[Any]:
        values = {name: ALL_FEATURES | {"enabled": name in enabled} for name in aliases}
        text = helm("template", release, tmp_path, values=values | {"global": {"team": "shop"}})
        return [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]

    first, second, both = render_parent(aliases[0]), render_parent(aliases[1]), render_parent(*aliases)
    assert render_parent() == []
    assert len({(each["kind"], each["metadata"]["name"]) for each in both}) == 2 * len(first) == 2 * len(second)
    for own, other in ((first, second), (second, first)):
        pods = [each["spec"]["template"]["metadata"]["labels"] for each in other if "template" in each.get("spec", {})]
        assert pods and selectors(own)
        assert not [selector for selector in selectors(own) for labels in pods if selector.items() <= labels.items()]


def test_alias_cannot_take_the_name_of_another_clusters_service(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts" / "quorate")
    dependencies = [{"name": "quorate", "version": "*", "alias": name} for name in ("quorate", "quorate-objects")]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    with pytest.raises(HelmError, match="rename it, or set fullnameOverride"):
        helm("template", "shop", tmp_path, values={})
    helm("template", "shop", tmp_path, values={"quorate-objects": {"fullnameOverride": "carts"}})


@pytest.mark.parametrize(("stateful_set", "node"), [("quorate", 1), ("quorate-data", 101)])
def test_listeners_accept_the_names_of_the_certificate(stateful_set: str, node: int) -> None:
    service = {"dnsNames": ["db.example"], "objectsDnsNames": ["shop.example"]}
    objects = render(ALL_FEATURES | {"service": service}, "--set=settings.admin.allowed_hosts={console.example}")
    names = find(objects, "Certificate", f"quorate-node-{node}")["spec"]["dnsNames"]
    settings = config_to_dict(resolve_config(None, pod_variables(objects, stateful_set, node), {}))
    is_core = stateful_set == "quorate"
    assert "shop.example" in names and ("db.example" in names) == ("quorate" in names) == is_core
    assert settings["admin"]["allowed_hosts"] == [*names, "console.example"]
    for listener in ("objects", "etcd", "consul") if is_core else ("objects",):
        assert settings[listener]["allowed_hosts"] == names


@pytest.mark.parametrize(
    ("page", "node"),
    [
        ("docs/operations/kubernetes.md", 2),
        ("docs/operations/data-nodes.md", 102),
        ("deploy/helm/quorate/README.md", 2),
    ],
)
def test_documented_certificates_have_the_names_of_the_chart(page: str, node: int) -> None:
    [loop] = re.findall(
        r"^name=quorate namespace=quorate\n(.*?^done\n)", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE
    )
    script = f'quorate() {{ echo "$@"; }}\nname=shop-quorate namespace=db\n{loop}'
    _, _, _, *names = subprocess.check_output(["sh", "-ec", script], text=True).splitlines()[-1].split()
    certificate = find(render(ALL_FEATURES, release="shop", namespace="db"), "Certificate", f"shop-quorate-node-{node}")
    assert {*names} - {"127.0.0.1"} == {*certificate["spec"]["dnsNames"]}


def test_data_pods_get_all_tokens_except_those_of_operators() -> None:
    tokens = {name: {"secret": "shared", "key": f"{name}.txt"} for name in ("objects", "operators", "observers")}
    objects = render(ALL_FEATURES | {"core": {}, "tokens": tokens})
    config = resolve_config(None, pod_variables(objects, "quorate-data", 100), {})
    assert config.service_configs["objects"].caller_token_file() and config.admin.observer_token_file
    for name, keys in (("quorate", {*tokens}), ("quorate-data", {"objects", "observers"})):
        assert {*re.findall(r"(\w+)\.txt", json.dumps(find(objects, "StatefulSet", name)))} == keys

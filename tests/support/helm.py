"""Runs Helm on the chart, and resolves the variables of a rendered container as the kubelet does."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from tests.support.paths import ROOT
from tests.support.programs import require_program

CHART: Final = ROOT / "deploy" / "helm" / "quorate"
ALL_FEATURES: Final = yaml.safe_load((ROOT / "tests" / "project" / "deploy" / "all-features.yaml").read_text())
NODE_NAME, HOST_IP = "worker-1.example", "192.0.2.1"


class HelmError(Exception):
    """Helm has failed. The message is its output."""


def helm(*arguments: str | Path, values: Mapping[str, Any]) -> str:
    command = [require_program("helm"), *arguments, "--values=-"]
    result = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
    if result.returncode:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout


def render(values: Mapping[str, Any], *options: str, release: str = "quorate", namespace: str = "quorate") -> list[Any]:
    """Return the objects of a release."""
    text = helm("template", release, CHART, f"--namespace={namespace}", *options, values=values)
    return [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]


def find(objects: Sequence[Any], kind: str, name: str = "quorate") -> Any:
    [found] = [each for each in objects if (each["kind"], each["metadata"]["name"]) == (kind, name)]
    return found


def expand(text: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables[match[1]] if match[1] else "$", text)


def pod_variables(objects: Sequence[Any], stateful_set: str, index: int) -> dict[str, str]:
    """Return the `env` of one pod of a StatefulSet."""
    owner = find(objects, "StatefulSet", stateful_set)
    fields = {
        "metadata.name": f"{stateful_set}-{index}",
        "metadata.namespace": owner["metadata"]["namespace"],
        "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
        "spec.nodeName": NODE_NAME,
    }
    variables: dict[str, str] = {}
    for entry in owner["spec"]["template"]["spec"]["containers"][0]["env"]:
        if "value" in entry:
            variables[entry["name"]] = expand(entry["value"], variables)
        elif reference := entry["valueFrom"].get("configMapKeyRef"):
            variables[entry["name"]] = find(objects, "ConfigMap", reference["name"])["data"][reference["key"]]
        else:
            variables[entry["name"]] = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
    return variables

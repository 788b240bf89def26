"""The release `quorate` of the Helm chart, with the steps that several procedures of the deployment guide share."""

from __future__ import annotations

import json
import shlex
from typing import Any, Final

from tests.support.deployment.kubernetes import TIMEOUT_S, Kubernetes
from tests.support.paths import ROOT

CHART: Final = ROOT / "deploy" / "helm" / "quorate"
TIMEOUT: Final = f"--timeout {TIMEOUT_S:.0f}s"
OPERATOR_SESSION: Final = """
export QUORATE_CA=quorate-certs/ca.pem
export QUORATE_CERT=quorate-certs/operator-ann.pem QUORATE_KEY=quorate-certs/operator-ann.key
: > port-forward.log
kubectl -n quorate port-forward quorate-0 4181 8500 &> port-forward.log &
trap "kill $! || true; wait" EXIT
until grep -q 8500 port-forward.log; do kill -0 $!; sleep 0.1; done
"""


class HelmRelease:
    """Changes and inspects the release in the namespace `quorate`. Helm only renders it, so `lookup` finds nothing."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes = kubernetes
        self.values: dict[str, str] = {}
        """The values that override values.yaml, by dotted key."""

    def kubectl(self, arguments: str) -> str:
        return self.kubernetes.shell(f"kubectl -n quorate {arguments}")

    def apply(self, *values: str, wait: bool = True) -> None:
        """Change values, which have the form KEY=VALUE. With `wait`, return once all rollouts have finished."""
        self.values |= dict(value.split("=") for value in values)
        options = [r"--set-file=objects.files.receipts\.py=receipts.py"]
        options += [f"--set={key}={value}" for key, value in self.values.items()]
        render = f"helm -n quorate template quorate {CHART} -f values.yaml {shlex.join(options)}"
        self.kubernetes.shell(f"{render} | kubectl apply -f -")
        if wait:
            self.kubectl(f"rollout status statefulset {TIMEOUT}")

    def as_operator(self, script: str) -> str:
        """Run a script with an operator's certificate and forwarded ports. Pod names do not resolve there."""
        return self.kubernetes.shell(OPERATOR_SESSION + script)

    def wait_until_ready(self, *pods: str) -> None:
        self.kubernetes.wait_until_succeeds(f"kubectl -n quorate wait --for condition=Ready pod {' '.join(pods)}")

    def pods(self) -> dict[str, Any]:
        """Return the nodes' pods by name."""
        listing = json.loads(self.kubectl("get pods -l app.kubernetes.io/name=quorate -o json"))
        return {pod["metadata"]["name"]: pod for pod in listing["items"]}

    def query(self, command: str) -> Any:
        """Return the JSON output of a read-only `quorate` command, which runs in a pod to reach every node."""
        return json.loads(self.kubectl(f"exec quorate-0 -- quorate {command} --json"))

    def describe(self) -> str:
        """Return the pods, events and logs, for the report of a failed test."""
        script = """
            set +e
            kubectl get pods --all-namespaces
            kubectl events --all-namespaces --types Warning | tail -20
            kubectl logs client | grep -v ^acknowledged | uniq | tail -20
            kubectl -n quorate logs -l app.kubernetes.io/instance=quorate --prefix --tail 20
        """
        return self.kubernetes.shell(script, check=False)

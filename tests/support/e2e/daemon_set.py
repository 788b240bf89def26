"""Stands in for the kubelet of one machine that runs a DaemonSet, and takes every value from rendered manifests."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

from tests.support.e2e.cluster import eventually
from tests.support.e2e.containers import ENTRYPOINT, Container, ContainerSpec, Network
from tests.support.e2e.stateful_set import TIMEOUT_S, send_probe, write_volume
from tests.support.helm import HOST_IP, NODE_NAME, expand, find, render


class DaemonSet:
    """One machine's pod of the Helm chart's DaemonSet. Each Secret is a directory of files in `secrets`."""

    def __init__(self, network: Network, values: dict[str, Any], secrets: dict[str, Path]) -> None:
        self.pod: Container
        self._network = network
        self._secrets = secrets
        self._objects = render(values)
        self._spec = find(self._objects, "DaemonSet", "quorate-agent")["spec"]["template"]["spec"]
        [self._container] = self._spec["containers"]

    def start(self) -> None:
        """Start a new pod, and wait until it is live. Only a host path keeps the previous pod's files."""
        volumes = {volume["name"]: self._create_volume(volume) for volume in self._spec["volumes"]}
        for container in self._spec["initContainers"]:
            assert self._run(container, volumes).process.exit_code(TIMEOUT_S) == 0
        self.pod = self._run(self._container, volumes)
        eventually(lambda: self.probe("livenessProbe"), "the pod is live", TIMEOUT_S, 0.2)

    def delete(self) -> None:
        self.pod.stop(self._spec["terminationGracePeriodSeconds"])

    def probe(self, kind: str) -> bool:
        return send_probe(self.pod, self._container, kind)

    def _create_volume(self, volume: Any) -> Path:
        if "hostPath" in volume:
            directory = self._network.directory / f"host{volume['hostPath']['path']}"
            directory.mkdir(0o755, parents=True, exist_ok=True)
            return directory
        directory = Path(tempfile.mkdtemp(dir=self._network.directory))
        os.chown(directory, 0, self._spec["securityContext"]["fsGroup"])
        directory.chmod(0o2755)
        write_volume(directory, volume, self._objects, self._secrets)
        return directory

    def _run(self, container: Any, volumes: dict[str, Path]) -> Container:
        fields = {"spec.nodeName": NODE_NAME, "status.hostIP": HOST_IP}
        variables = {
            each["name"]: fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in container.get("env", ())
        }
        words = [*container.get("command", ENTRYPOINT), *container.get("args", ())]
        security = self._spec["securityContext"] | container["securityContext"]
        assert security["runAsUser"] or not security["runAsNonRoot"]
        spec = ContainerSpec(
            container["name"],
            [expand(word, variables) for word in words],
            variables,
            {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]},
            security["runAsUser"],
            (security["runAsGroup"], security["fsGroup"]),
        )
        return Container(self._network, spec)

"""Stands in for the kubelet and the StatefulSet controller, and takes every value from rendered manifests."""

from __future__ import annotations

import os
import ssl
import tempfile
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.containers import Container, ContainerSpec, Network
from tests.support.helm import expand, find, pod_variables, render

TIMEOUT_S = scaled(90.0)


class StatefulSet:
    """The pods of a StatefulSet of the Helm chart. Each Secret is a directory of files in `secrets`."""

    def __init__(
        self, network: Network, values: dict[str, Any], secrets: dict[str, Path], name: str = "quorate"
    ) -> None:
        self._name = name
        self.pods: dict[int, Container] = {}
        self._ready: set[int] = set()
        self.network = network
        self.values = values
        self._secrets = secrets
        self.load()

    def load(self) -> None:
        """Render the chart with the current `values`. Pods that start from now on use the result."""
        self._objects = render(self.values)
        stateful_set = find(self._objects, "StatefulSet", self._name)
        self._namespace = stateful_set["metadata"]["namespace"]
        self.spec = stateful_set["spec"]
        self._pod = self.spec["template"]["spec"]
        [self._container] = self._pod["containers"]
        self._ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}

    def _of_kind(self, kind: str) -> list[Any]:
        return [each for each in self._objects if each["kind"] == kind]

    def start(self, index: int) -> None:
        """Start a pod. Its name is published only once it is live, as if DNS were slow."""
        pod = self.start_container(index)
        eventually(lambda: self.probe(pod, "startupProbe"), f"{pod.spec.name} has started", TIMEOUT_S, 0.2)
        self.pods[index] = pod
        self._publish()

    def start_container(self, index: int) -> Container:
        security, container = self._pod["securityContext"], self._container
        variables = pod_variables(self._objects, self._name, index)
        spec = ContainerSpec(
            f"{self._name}-{index}",
            [*container["command"], *(expand(each, variables) for each in container["args"])],
            variables,
            {mount["mountPath"]: self.volume(mount["name"], index) for mount in container["volumeMounts"]},
            security["runAsUser"],
            (security["runAsGroup"], security["fsGroup"]),
        )
        return Container(self.network, spec)

    def start_maintenance_pod(self) -> Container:
        objects = render(self.values | {"maintenance": {"enabled": True}})
        assert find(objects, "StatefulSet")["spec"]["replicas"] == len(self.pods) == 0
        name = "quorate-maintenance"
        pod = find(objects, "Deployment", name)["spec"]["template"]
        security, [container] = pod["spec"]["securityContext"], pod["spec"]["containers"]
        variables = {entry["name"]: entry["value"] for entry in container["env"]}
        volumes = {}
        for volume in pod["spec"]["volumes"]:
            if "persistentVolumeClaim" in volume:
                volumes[volume["name"]] = self.network.directory / volume["persistentVolumeClaim"]["claimName"]
            else:
                volumes[volume["name"]] = Path(tempfile.mkdtemp(dir=self.network.directory))
                volumes[volume["name"]].chmod(0o777)
                write_volume(volumes[volume["name"]], volume, objects, self._secrets)
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}
        groups = (security["runAsGroup"], security["fsGroup"])
        return Container(
            self.network, ContainerSpec(name, container["command"], variables, mounts, security["runAsUser"], groups)
        )

    def wait_until_ready(self, index: int) -> None:
        eventually(lambda: self.probe(self.pods[index], "readinessProbe"), f"pod {index} is ready", TIMEOUT_S, 0.2)
        assert self.probe(self.pods[index], "livenessProbe")
        self._ready.add(index)
        self._publish()

    def delete(self, index: int) -> None:
        self._ready.discard(index)
        self._publish()
        sleep_s = self._container["lifecycle"]["preStop"]["sleep"]["seconds"]
        self.pods.pop(index).stop(self._pod["terminationGracePeriodSeconds"] - sleep_s)
        self._publish()

    def run_pre_stop_hook(self, index: int) -> bool:
        return self.pods[index].execute(self._container["lifecycle"]["preStop"]["exec"]["command"])

    def volume(self, name: str, index: int) -> Path:
        """Return the directory of a pod's volume, after creating it as the kubelet would under `fsGroup`."""
        directory = self.network.directory / f"{name}-{self._name}-{index}"
        if directory.exists():
            return directory
        directory.mkdir()
        os.chown(directory, 0, self._pod["securityContext"]["fsGroup"])
        directory.chmod(0o2775)
        if name in [claim["metadata"]["name"] for claim in self.spec["volumeClaimTemplates"]]:
            (directory / "lost+found").mkdir(0o700)
            return directory
        [volume] = [each for each in self._pod["volumes"] if each["name"] == name]
        write_volume(directory, volume, self._objects, self._secrets)
        return directory

    def update_secrets(self) -> None:
        for volume in self._pod["volumes"]:
            for index in self.pods:
                write_volume(self.volume(volume["name"], index), volume, self._objects, self._secrets)

    def _publish(self) -> None:
        """Publish the pods' names. The name of a Service with a cluster IP resolves to its ready pods instead."""
        records = []
        for service in self._of_kind("Service"):
            spec, name = service["spec"], service["metadata"]["name"]
            if not spec["selector"].items() <= self.spec["template"]["metadata"]["labels"].items():
                continue
            assert all(port["port"] == self._ports[port["targetPort"]] for port in spec["ports"])
            for index, pod in self.pods.items():
                if index in self._ready or spec.get("publishNotReadyAddresses"):
                    prefix = f"{pod.spec.name}." if name == self.spec["serviceName"] else ""
                    records.append((pod.address, f"{prefix}{name}.{self._namespace}.svc"))
        self.network.publish(records, self._name)

    def probe(self, pod: Container, kind: str) -> bool:
        return send_probe(pod, self._container, kind)


def read_source(source: Any, objects: list[Any], secrets: dict[str, Path]) -> dict[str, str]:
    """Return the files of a volume's source. A ConfigMap that Kubernetes itself provides is looked up like a Secret."""
    [(kind, reference)] = source.items()
    if kind == "serviceAccountToken":
        return {reference["path"]: "token"}
    name = reference.get("secretName") or reference["name"]
    if kind == "secret" or name == "kube-root-ca.crt":
        files = {file.name: file.read_text() for file in secrets[name].iterdir()}
    else:
        files = find(objects, "ConfigMap", name)["data"]
    return {item["path"]: files[item["key"]] for item in reference["items"]} if "items" in reference else files


def write_volume(directory: Path, volume: Any, objects: list[Any], secrets: dict[str, Path]) -> None:
    """Write a new version of a volume's files, and switch to it by replacing the symbolic link `..data`."""
    [kind] = volume.keys() - {"name"}
    if kind == "emptyDir":
        return
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    version.chmod(0o2755)
    for source in volume[kind].get("sources", [{kind: volume[kind]}]):
        for name, text in read_source(source, objects, secrets).items():
            (version / name).write_text(text)
            (version / name).chmod(volume[kind].get("defaultMode", 0o644) | 0o440)
            if not (directory / name).is_symlink():
                (directory / name).symlink_to(f"..data/{name}")
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(directory / "..data")


def send_probe(pod: Container, container: Any, kind: str) -> bool:
    """Send a probe as the kubelet does: to the pod's IP address, without presenting or verifying a certificate."""
    pod.process.assert_running()
    request, timeout_s = container[kind]["httpGet"], container[kind]["timeoutSeconds"]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    address = (pod.address, ports[request["port"]])
    connection = (
        HTTPSConnection(*address, timeout=timeout_s, context=context)
        if request.get("scheme") == "HTTPS"
        else HTTPConnection(*address, timeout=timeout_s)
    )
    try:
        with closing(connection):
            connection.request("GET", request["path"], headers={"User-Agent": "kube-probe/1.34"})
            return 200 <= connection.getresponse().status < 400
    except OSError, HTTPException:
        return False

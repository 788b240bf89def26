"""Stands in for the kubelet and the StatefulSet controller, and takes every value from rendered manifests."""

from __future__ import annotations

import os
import re
import ssl
import subprocess
import tempfile
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

import yaml

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.containers import ENTRYPOINT, Container, ContainerSpec, Network
from tests.support.programs import require_program

TIMEOUT_S = scaled(90.0)


def render(directory: Path) -> list[Any]:
    """Return the objects of a kustomization."""
    return list(yaml.safe_load_all(subprocess.check_output([require_program("kubectl"), "kustomize", directory])))


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)


class StatefulSet:
    """The pods of a StatefulSet in a kustomization. Each Secret is a directory of files in `secrets`."""

    def __init__(self, network: Network, manifests: Path, secrets: dict[str, Path], name: str = "quorate") -> None:
        self._name = name
        self.pods: dict[int, Container] = {}
        self._ready: set[int] = set()
        self.network = network
        self._manifests = manifests
        self._secrets = secrets
        self.load()

    def load(self) -> None:
        """Render the manifests again. Pods that start from now on use the result."""
        self._objects = render(self._manifests)
        [stateful_set] = [each for each in self._of_kind("StatefulSet") if each["metadata"]["name"] == self._name]
        self._namespace = stateful_set["metadata"]["namespace"]
        self.spec = stateful_set["spec"]
        self._pod = self.spec["template"]["spec"]
        [self._container] = self._pod["containers"]
        self._ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}

    def _of_kind(self, kind: str) -> list[Any]:
        return [each for each in self._objects if each["kind"] == kind]

    def start(self, index: int) -> None:
        """Start a pod. Its name is published only once it is live, as if DNS were slow."""
        security, container = self._pod["securityContext"], self._container
        variables = self._variables(index)
        spec = ContainerSpec(
            f"{self._name}-{index}",
            [*container.get("command", ENTRYPOINT), *(expand(each, variables) for each in container["args"])],
            variables,
            {mount["mountPath"]: self.volume(mount["name"], index) for mount in container["volumeMounts"]},
            security["runAsUser"],
            (security["runAsGroup"], security["fsGroup"]),
        )
        pod = Container(self.network, spec)
        eventually(lambda: self.probe(pod, "startupProbe"), f"{spec.name} has started", TIMEOUT_S, 0.2)
        self.pods[index] = pod
        self._publish()

    def start_other_pod(self, manifest: Path) -> Container:
        """Start the Pod in a file, which may mount a claim of the StatefulSet."""
        pod = yaml.safe_load(manifest.read_text())
        name, security, [container] = pod["metadata"]["name"], pod["spec"]["securityContext"], pod["spec"]["containers"]
        volumes = {}
        for volume in pod["spec"]["volumes"]:
            if "persistentVolumeClaim" in volume:
                volumes[volume["name"]] = self.network.directory / volume["persistentVolumeClaim"]["claimName"]
            else:
                volumes[volume["name"]] = Path(tempfile.mkdtemp(dir=self.network.directory))
                volumes[volume["name"]].chmod(0o777)
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}
        groups = (security["runAsGroup"], security["fsGroup"])
        return Container(
            self.network, ContainerSpec(name, container["command"], {}, mounts, security["runAsUser"], groups)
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

    def _variables(self, index: int) -> dict[str, str]:
        fields = {
            "metadata.name": f"{self._name}-{index}",
            "metadata.namespace": self._namespace,
            "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
        }
        config_maps = {each["metadata"]["name"]: each["data"] for each in self._of_kind("ConfigMap")}
        variables: dict[str, str] = {}
        for source in self._container["envFrom"]:
            if not source.get("secretRef", {}).get("optional"):
                variables |= config_maps[source["configMapRef"]["name"]]
        for entry in self._container["env"]:
            if secret := entry.get("valueFrom", {}).get("secretKeyRef"):
                variables[entry["name"]] = (self._secrets[secret["name"]] / secret["key"]).read_text()
            elif "valueFrom" in entry:
                variables[entry["name"]] = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                variables[entry["name"]] = expand(entry["value"], variables)
        return variables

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
        if "secret" in volume:
            write_secret(directory, volume["secret"], self._secrets)
        for source in volume.get("projected", {}).get("sources", ()):
            for file, text in self._projected_files(source).items():
                (directory / file).write_text(text)
                (directory / file).chmod(volume["projected"]["defaultMode"])
        return directory

    def _projected_files(self, source: Any) -> dict[str, str]:
        """Return the files of one source. A ConfigMap that Kubernetes itself provides is looked up like a Secret."""
        [(kind, reference)] = source.items()
        if kind == "serviceAccountToken":
            return {reference["path"]: self._pod["serviceAccountName"]}
        for each in self._of_kind("ConfigMap"):
            if each["metadata"]["name"] == reference["name"]:
                return dict(each["data"])
        return {file.name: file.read_text() for file in self._secrets[reference["name"]].iterdir()}

    def update_secrets(self) -> None:
        for volume in self._pod["volumes"]:
            for index in self.pods if "secret" in volume else ():
                write_secret(self.volume(volume["name"], index), volume["secret"], self._secrets)

    def _publish(self) -> None:
        """Publish the pods' names. The name of a Service with a cluster IP resolves to its ready pods instead."""
        records = []
        for service in self._of_kind("Service"):
            spec, name = service["spec"], service["metadata"]["name"]
            assert spec["selector"].items() <= self.spec["template"]["metadata"]["labels"].items()
            if not any(port["targetPort"] in self._ports for port in spec["ports"]):
                continue
            assert all(port["port"] == self._ports[port["targetPort"]] for port in spec["ports"])
            for index, pod in self.pods.items():
                if index in self._ready or spec.get("publishNotReadyAddresses"):
                    prefix = f"{pod.spec.name}." if name == self.spec["serviceName"] else ""
                    records.append((pod.address, f"{prefix}{name}.{self._namespace}.svc"))
        self.network.publish(records, self._name)

    def probe(self, pod: Container, kind: str) -> bool:
        return send_probe(pod, self._container, kind)


def write_secret(directory: Path, secret: Any, secrets: dict[str, Path]) -> None:
    """Write a new version of the files, and switch to it by replacing the symbolic link `..data`."""
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    version.chmod(0o2755)
    for source in secrets[secret["secretName"]].iterdir():
        (version / source.name).write_bytes(source.read_bytes())
        (version / source.name).chmod(secret.get("defaultMode", 0o644) | 0o440)
        if not (directory / source.name).is_symlink():
            (directory / source.name).symlink_to(f"..data/{source.name}")
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(directory / "..data")


def send_probe(pod: Container, container: Any, kind: str) -> bool:
    """Send a probe as the kubelet does: to the pod's IP address, without presenting or verifying a certificate."""
    assert pod.process.poll() is None, f"{pod.spec.name} has exited"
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
    except (OSError, HTTPException):
        return False

"""Runs a Kubernetes cluster with one machine in a sandbox.

It consists of etcd, the API server, the controller manager, the scheduler, containerd, a kubelet, kube-proxy and
CoreDNS. Their settings are in kubernetes_config/, and their logs are in the sandbox's directory. Addresses and ports
can be fixed, because the network is private.
"""

from __future__ import annotations

import json
import os
import secrets
import sys
from pathlib import Path
from typing import Any, Final

from tests.support.deadlines import scaled
from tests.support.deployment.images import LayeredImage, pause_image, save_images
from tests.support.deployment.sandbox import Sandbox
from tests.support.e2e.cluster import eventually
from tests.support.programs import require_program

MACHINE_NAME: Final = "machine"
MACHINE_IP: Final = "192.0.2.1"
CONFIG_DIR: Final = "/run/kubernetes"
KUBECONFIG: Final = f"{CONFIG_DIR}/kubeconfig"
API_CERTIFICATE: Final = f"{CONFIG_DIR}/apiserver.crt"
VOLUME_COUNT: Final = 40
TIMEOUT_S: Final = scaled(600)
PROGRAMS: Final = (
    *("helm", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"),
    *("coredns", "consul", "etcd", "containerd", "ctr", "runc", "iptables", "openssl", "dig"),
)


class Kubernetes:
    """The cluster, and the shell of its administrator."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        require_program(Path("/usr/lib/cni/bridge"))
        programs = [sys.executable, *map(require_program, PROGRAMS)]
        path = os.pathsep.join(dict.fromkeys(str(Path(program).parent) for program in programs))
        self._environment = ["env", "-i", f"PATH={path}", f"HOME={sandbox.directory}", f"KUBECONFIG={KUBECONFIG}"]

    def shell(self, script: str, *, stdin: str = "", check: bool = True) -> str:
        """Run a script that can call `helm`, `kubectl` and `quorate`, and return its standard output."""
        return self.sandbox.run(*self._environment, "bash", "-eo", "pipefail", "-c", script, stdin=stdin, check=check)

    def wait_until_succeeds(self, script: str) -> None:
        def succeeds() -> bool:
            exited = [name for name, daemon in self.sandbox.daemons.items() if daemon.poll() is not None]
            assert not exited, f"{exited} exited; see the logs in {self.sandbox.directory}"
            return self.shell(f"{script}\necho succeeded", check=False).endswith("succeeded\n")

        eventually(succeeds, f"`{script}` succeeds", TIMEOUT_S, every_s=3)

    def apply(self, *resources: dict[str, Any]) -> None:
        self.shell("kubectl apply -f -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": resources}))

    def load_images(self, images: dict[str, LayeredImage]) -> None:
        """Make the images available under their names, as if the machine had pulled them."""
        save_images(images, self.sandbox.directory / "image.tar")
        self.shell("ctr --namespace k8s.io images import image.tar; rm image.tar")

    def start(self) -> None:
        """Start all components, and wait until the machine accepts pods."""
        self._prepare_machine()
        self._start_control_plane()
        self._start_containerd()
        self._start_kubelet()
        self._start("kube-proxy", f"--config={CONFIG_DIR}/kube-proxy.yaml")
        self._start("coredns", f"-conf={CONFIG_DIR}/Corefile")
        self._create_volumes()
        self.wait_until_succeeds(f"kubectl wait --for condition=Ready node {MACHINE_NAME}")

    def _start(self, program: str, *arguments: str) -> None:
        self.sandbox.start(program, *self._environment, program, *arguments)

    def _prepare_machine(self) -> None:
        self.sandbox.hide("/var/lib", "/var/log", "/usr/libexec")
        self.sandbox.run("cp", "-r", Path(__file__).with_name("kubernetes_config"), CONFIG_DIR)
        self.shell(f"""
            mount --make-shared /var/lib  # containerd must see the volumes that the kubelet mounts.
            hostname {MACHINE_NAME}
            ip link add eth0 up type bridge
            ip address add {MACHINE_IP}/24 dev eth0
            ip route add default dev eth0  # Service addresses need a route. This device is connected to nothing.
        """)

    def _start_control_plane(self) -> None:
        token, key = secrets.token_hex(16), f"{CONFIG_DIR}/service-account.key"
        self.shell(f"""
            echo {token},admin,admin,system:masters > {CONFIG_DIR}/tokens.csv
            openssl genrsa -out {key}
            kubectl config set-cluster test --server https://{MACHINE_IP}:6443 --certificate-authority {API_CERTIFICATE}
            kubectl config set-credentials admin --token {token}
            kubectl config set-context test --cluster test --user admin
            kubectl config use-context test
        """)
        etcd_url = "http://127.0.0.1:12379"
        self._start(
            "etcd", "--data-dir=/run/etcd", f"--listen-client-urls={etcd_url}", f"--advertise-client-urls={etcd_url}"
        )
        self._start(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            f"--advertise-address={MACHINE_IP}",
            f"--cert-dir={CONFIG_DIR}",
            f"--token-auth-file={CONFIG_DIR}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--kubelet-preferred-address-types=InternalIP",
            "--feature-gates=SizeBasedListCostEstimate=false",  # It needs a newer etcd.
        )
        self.wait_until_succeeds("kubectl get --raw /readyz")
        common = [f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0"]
        self._start("kube-controller-manager", *common, f"--root-ca-file={API_CERTIFICATE}")
        self._start("kube-scheduler", *common)

    def _start_containerd(self) -> None:
        # runc skips a hierarchy that is not mounted, so the containers stay in the test's memory cgroup.
        script = f"umount /sys/fs/cgroup/memory; exec containerd --config {CONFIG_DIR}/containerd.toml"
        unshare = ["unshare", "--mount", "--propagation=unchanged"]
        self.sandbox.start("containerd", *self._environment, *unshare, "sh", "-ec", script)
        self.wait_until_succeeds("ctr version")
        self.load_images({"localhost/pause:test": pause_image()})

    def _start_kubelet(self) -> None:
        # The kubelet insists on setting these global sysctls, so it gets private files in their place.
        self.shell("""
            for name in kernel/panic kernel/panic_on_oops vm/overcommit_memory; do
                copy=$(mktemp -p /run)
                cat /proc/sys/$name > $copy
                mount --bind $copy /proc/sys/$name
            done
        """)
        self._start(
            "kubelet",
            f"--config={CONFIG_DIR}/kubelet.yaml",
            f"--kubeconfig={KUBECONFIG}",
            f"--node-ip={MACHINE_IP}",
            "--node-labels=topology.kubernetes.io/zone=a",
        )

    def _create_volumes(self) -> None:
        """Create a default storage class of local volumes. None is reused, so each new claim gets an empty one."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
        }
        self.apply(storage_class, *(self._local_volume(f"volume-{number}") for number in range(VOLUME_COUNT)))

    def _local_volume(self, name: str) -> dict[str, Any]:
        path = self.sandbox.directory / "volumes" / name
        (path / "lost+found").mkdir(mode=0o700, parents=True)  # as on a newly formatted disk
        on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [MACHINE_NAME]}
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce", "ReadWriteMany"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
        }
        return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}

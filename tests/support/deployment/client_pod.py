"""A pod that keeps writing through the chart's Service, and the check that no acknowledged write was lost."""

from __future__ import annotations

from collections import Counter
from itertools import groupby
from typing import Final

from tests.support.deployment.kubernetes import TIMEOUT_S, Kubernetes
from tests.support.e2e.cluster import eventually

WRITES_PER_SERVICE: Final = 30
REFUSED_REQUESTS: Final = 15


class ClientPod:
    """Runs receipts.py in the default namespace. Its log is the record of the acknowledged writes."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes = kubernetes
        self.discarded: set[str] = set()
        """The acknowledged keys that a test has lost on purpose, by restoring an older backup."""
        self.expected_cluster_changes = 0

    def start(self, image: str) -> None:
        self._kubernetes.shell("""
            kubectl create secret generic client --from-file=quorate-certs/{ca.pem,client-shop.pem,client-shop.key}
            kubectl create configmap client --from-file=receipts.py
        """)
        container = {
            "name": "client",
            "image": image,
            "workingDir": "/code",
            "command": ["python3", "-c", "import receipts; receipts.write_forever()"],
            "volumeMounts": [{"name": "code", "mountPath": "/code"}, {"name": "tls", "mountPath": "/tls"}],
        }
        volumes = [
            {"name": "code", "configMap": {"name": "client"}},
            {"name": "tls", "secret": {"secretName": "client"}},
        ]
        spec = {"restartPolicy": "Never", "containers": [container], "volumes": volumes}
        self._kubernetes.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": spec})
        self._kubernetes.wait_until_succeeds("kubectl wait --for condition=Ready pod client")

    def _logged(self, event: str) -> list[str]:
        log = self._kubernetes.shell("kubectl logs client")
        assert "Traceback" not in log, log[log.index("Traceback") :]
        return [line.split()[1] for line in log.splitlines() if line.startswith(f"{event} ")]

    def acknowledged(self) -> set[str]:
        return set(self._logged("acknowledged"))

    def clusters(self) -> list[str]:
        """Return the IDs of the clusters that have answered, in order. Two clusters behind one Service alternate."""
        return [cluster for cluster, _ in groupby(self._logged("cluster"))]

    def check_nothing_is_served(self) -> None:
        served = (self.acknowledged(), self._logged("cluster"))
        target = len(self._logged("unavailable")) + REFUSED_REQUESTS
        eventually(lambda: len(self._logged("unavailable")) >= target, "requests are refused", TIMEOUT_S, every_s=2)
        assert (self.acknowledged(), self._logged("cluster")) == served

    def wait_for_writes(self) -> None:
        """Wait until both services have acknowledged further writes."""
        before = self.acknowledged()

        def has_progressed() -> bool:
            counts = Counter(key.partition("-")[0] for key in self.acknowledged() - before)
            return min(counts["etcd"], counts["objects"]) >= WRITES_PER_SERVICE

        eventually(has_progressed, "etcd and objects acknowledge writes", TIMEOUT_S, every_s=2)

    def lost(self) -> set[str]:
        """Return the acknowledged keys that are missing or have a wrong value."""
        expected = self.acknowledged() - self.discarded
        read = "kubectl exec client -- python3 -c 'import receipts; receipts.print_stored_keys()'"
        return expected - set(self._kubernetes.shell(read).split())

    def check_nothing_is_lost(self) -> None:
        self.wait_for_writes()
        assert self.lost() == set()
        assert len(self.clusters()) == 1 + self.expected_cluster_changes

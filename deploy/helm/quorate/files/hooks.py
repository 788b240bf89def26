"""The steps of a node's pod that read the Kubernetes API: `hooks.py zone LABEL FILE` and `hooks.py drain`."""

import json
import os
import ssl
import subprocess
import sys
import time
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

FILES = Path(__file__).parent


def read_resource(path: str) -> Any:
    url = f"https://kubernetes.default.svc{path}"
    request = Request(url, headers={"Authorization": f"Bearer {(FILES / 'token').read_text()}"})
    context = ssl.create_default_context(cafile=FILES / "ca.crt")
    for _ in range(10):
        try:
            with urlopen(request, timeout=10, context=context) as response:
                return json.load(response)
        except (OSError, HTTPException) as error:
            problem = str(error)
            time.sleep(2)
    raise SystemExit(f"cannot read {url}: {problem}")


def write_zone(label: str, file: str) -> None:
    """Write a configuration file with the machine's zone. The downward API does not offer a machine's labels."""
    machine = os.environ["NODE_NAME"]
    zone = read_resource(f"/api/v1/nodes/{machine}")["metadata"].get("labels", {}).get(label)
    if not zone:
        raise SystemExit(f"machine {machine} has no label {label}: add it, or change zones.topologyKey")
    Path(file).write_text(f"placement.zone = {json.dumps(zone)}\n")


def is_scaled_away() -> bool:
    """Return whether this pod is beyond the StatefulSet's size. Scaling to zero stops the nodes and removes none."""
    name, _, node = os.environ["POD_NAME"].rpartition("-")
    spec = read_resource(f"/apis/apps/v1/namespaces/{os.environ['POD_NAMESPACE']}/statefulsets/{name}")["spec"]
    return bool(0 < spec["replicas"] <= int(node) - spec["ordinals"]["start"])


def drain() -> None:
    """Drain and remove this data node, with its own certificate, if its StatefulSet was scaled down.

    Kubernetes does not tell a pod why it stops. A restart or an eviction moves no data.
    """
    time.sleep(5)  # Keep serving until the Service has stopped routing here.
    # A removal can be rejected while another pod leaves. After a successful one, the node exits and ends the container.
    while is_scaled_away() and subprocess.call(["quorate", "member", "remove", os.environ["POD_INDEX"]]):
        time.sleep(2)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["zone", label, file]:
            write_zone(label, file)
        case ["drain"]:
            drain()
        case _:
            raise SystemExit(__doc__)

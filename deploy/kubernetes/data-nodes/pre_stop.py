"""The preStop hook of a data node, which drains and removes the node if its StatefulSet was scaled down.

Kubernetes does not tell a pod why it stops, so the hook reads the StatefulSet. A restart or an eviction moves no data.
"""

import json
import os
import ssl
import subprocess
import time
from http.client import HTTPException
from pathlib import Path
from urllib.request import Request, urlopen

FILES = Path(__file__).parent
NODE = os.environ["POD_INDEX"]


def is_scaled_away() -> bool:
    """Return whether this pod is beyond the StatefulSet's size. Scaling to zero stops the nodes and removes none."""
    namespace, name = os.environ["POD_NAMESPACE"], os.environ["QUORATE_NODE"].rpartition("-")[0]
    url = f"https://kubernetes.default.svc/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
    request = Request(url, headers={"Authorization": f"Bearer {(FILES / 'token').read_text()}"})
    context = ssl.create_default_context(cafile=FILES / "ca.crt")
    for _ in range(10):
        try:
            with urlopen(request, timeout=10, context=context) as response:
                spec = json.load(response)["spec"]
            return bool(0 < spec["replicas"] <= int(NODE) - spec["ordinals"]["start"])
        except (OSError, HTTPException) as error:
            problem = str(error)
            time.sleep(2)
    raise SystemExit(f"node {NODE} was not drained, because {url} could not be read: {problem}")


def main() -> None:
    time.sleep(5)  # Keep serving until the Service has stopped routing here.
    environment = os.environ | {"QUORATE_CERT": str(FILES / "tls.crt"), "QUORATE_KEY": str(FILES / "tls.key")}
    # A removal can be rejected while another pod leaves. After a successful one, the node exits and ends the container.
    while is_scaled_away() and subprocess.call(["quorate", "member", "remove", NODE], env=environment):
        time.sleep(2)


if __name__ == "__main__":
    main()

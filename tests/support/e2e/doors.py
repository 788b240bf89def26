"""Sends single requests to the listeners of real nodes, and restarts nodes with other credential settings."""

from __future__ import annotations

import json
import tomllib
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Any

from quorate.node.config.config import make_config, render_config
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually


def send(node: Node, listener: str, method: str, path: str, body: object = None, token: str = "") -> tuple[int, bytes]:
    """Return the status and the start of the body. The status is 0 if there was no response."""
    headers = {"content-type": "application/json", **({"authorization": f"Bearer {token}"} if token else {})}
    try:
        with closing(HTTPConnection(*node.config.listen[listener], timeout=READY_TIMEOUT_S)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            # A stream never ends.
            return response.status, response.read1() if response.length is None else response.read()
    except OSError, HTTPException:
        return 0, b""


def is_ready(node: Node) -> bool:
    node.assert_running()
    return send(node, "admin", "GET", "/readyz")[0] == 200


def configure(node: Node, changes: dict[str, Any]) -> None:
    """Change settings by dotted key for the node's next start. None removes a setting."""
    settings = tomllib.loads(node.config_path.read_text())
    for key, value in changes.items():
        *sections, name = key.split(".")
        table = settings.setdefault(sections[0], {}) if sections else settings
        table.pop(name, None)
        if value is not None:
            table[name] = value
    node.config = make_config(settings)
    node.config_path.write_text(render_config(node.config))


def restart(cluster: Cluster, node: Node, changes: dict[str, Any], *, until_ready: bool = True) -> None:
    if node.is_running():
        assert node.stop() == 0
    configure(node, changes)
    cluster.start_node(node)
    if until_ready:
        eventually(lambda: is_ready(node), f"node {node.node} is ready")


def conditions(node: Node) -> dict[str, str]:
    """Return the message of each of the node's conditions by its code."""
    return {each["code"]: each["message"] for each in node.require_status().raw["conditions"]}

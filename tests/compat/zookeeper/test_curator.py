"""Tests for the recipes of Apache Curator, the most common ZooKeeper library for Java, on a three-node cluster."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, succeed

JARS = [Path("/usr/share/java") / name for name in ("curator-recipes.jar", "slf4j-nop.jar")]
"""The manifest of the first JAR lists all of its dependencies."""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        shutil.which("javac") is None or not all(jar.exists() for jar in JARS),
        reason="NOT TESTED WITH CURATOR: run scripts/install-peers.sh",
    ),
]


def test_curator_recipes_work(cluster: Cluster) -> None:
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", ":".join(map(str, JARS))]
    program = Path(__file__).with_name("CuratorRecipes.java")
    servers = [node.address for node in cluster.nodes]
    result = subprocess.run(
        [*command, str(program), *servers], capture_output=True, text=True, timeout=3 * READY_TIMEOUT_S, check=False
    )
    assert succeed(result).splitlines() == [
        "lock: 15",
        "leader latch: 3",
        "shared count: 7",
        "atomic long: 15",
        "caches: 1",
    ]

"""Finds Apache Curator, and provides the command that runs a Java program with it."""

from __future__ import annotations

from pathlib import Path

JARS = [Path("/usr/share/java") / name for name in ("curator-recipes.jar", "slf4j-nop.jar")]
"""The manifest of the first JAR lists all of its dependencies."""
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-cp", ":".join(map(str, JARS))]

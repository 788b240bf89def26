"""Finds Apache Curator, and provides the command that runs a Java program with it."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.zookeeper.jvm import JVM_OPTIONS

JARS = [Path("/usr/share/java") / name for name in ("curator-recipes.jar", "slf4j-nop.jar")]
"""The manifest of the first JAR lists all of its dependencies."""
JAVA = ["java", *JVM_OPTIONS, "-cp", ":".join(map(str, JARS))]


def compile_program(source: Path, directory: Path) -> list[str]:
    """Compile a program that will run several times, and return the command that runs it."""
    *java, class_path = JAVA
    options = [f"-J{option}" for option in JVM_OPTIONS]
    subprocess.run(["javac", *options, "-proc:none", "-cp", class_path, "-d", directory, source], check=True)
    return [*java, f"{class_path}:{directory}", source.stem]

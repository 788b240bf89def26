"""Prints the versions of the programs and libraries that the benchmarks would use, as JSON. Fails if one is missing."""

from __future__ import annotations

import json
import platform
import re
import shutil
import subprocess
import sys

from client import ensure_venv
from harness.cluster import JAR_DIR, MissingSoftwareError, exit_on_error
from harness.consul_cluster import consul_program
from harness.postgres import BIN_DIRS


def version(name: str, command: list[str]) -> str:
    try:
        output = subprocess.check_output(command, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise MissingSoftwareError(f"cannot run {name}; `make peers` installs the servers: {error}") from error
    return str(re.findall(r"\d+(?:\.\d+)+", output)[0])


def package_command(package: str, python: str = sys.executable) -> list[str]:
    return [python, "-c", f"from importlib.metadata import version; print(version({package!r}))"]


def main() -> None:
    commands = {
        "etcd": ["etcd", "--version"],
        "ZooKeeper": ["java", "-cp", f"{JAR_DIR}/zookeeper.jar", "org.apache.zookeeper.version.VersionInfoMain"],
        "Consul": [consul_program(), "version"],
        "PostgreSQL": [f"{BIN_DIRS[-1]}/postgres" if BIN_DIRS else "postgres", "--version"],
        "MariaDB": [shutil.which("mariadbd") or "/usr/sbin/mariadbd", "--version"],
        "Redis": ["redis-server", "--version"],
        "Celery": package_command("celery"),
        "PGQueuer": package_command("pgqueuer"),
        "DBOS": package_command("dbos"),
        "asyncpg": package_command("asyncpg"),
        "psycopg": package_command("psycopg"),
        "SQLAlchemy": package_command("sqlalchemy"),
        "PyMySQL": package_command("pymysql"),
        "aiomysql": package_command("aiomysql"),
        "python-etcd3": package_command("etcd3", ensure_venv("python-etcd3")),
        "aetcd": package_command("aetcd", ensure_venv("others")),
        "kazoo": package_command("kazoo", ensure_venv("others")),
        "redis-py": package_command("redis", ensure_venv("others")),
    }
    versions = {name: version(name, command) for name, command in commands.items()}
    print(json.dumps({"Python": platform.python_version(), **versions}, indent=2))


if __name__ == "__main__":
    with exit_on_error():
        main()

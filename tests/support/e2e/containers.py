"""Runs the containers of a deployment file without a container engine. It requires root.

Each container gets its own network namespace with a new IP address, and a root directory that it cannot write to, with
this checkout in place of the image. A shared hosts file stands in for DNS, so a name resolves only while its container
runs. Everything happens inside `run_isolated`, whose namespaces take the mounts, links and processes with them.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.e2e.cluster import Process
from tests.support.paths import ROOT
from tests.support.programs import require_program

NEW_NAMESPACES: Final = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
PATH: Final = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
LIBRARIES: Final = tuple(path for path in sys.path if path.endswith("site-packages"))
IMAGE_DIRECTORIES: Final = (
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    sys.base_prefix,
    str(ROOT),
    sys.prefix,
    *LIBRARIES,
)
CONTAINERFILE: Final = (ROOT / "deploy" / "Containerfile").read_text()
ENTRYPOINT: Final[list[str]] = json.loads(re.findall(r"^ENTRYPOINT (.*)", CONTAINERFILE, re.MULTILINE)[0])
IMAGE_USER: Final = int(re.findall(r"useradd --uid (\d+)", CONTAINERFILE)[0])


def run_isolated(scenario: Callable[[Path], None], directory: Path) -> None:
    """Call `scenario(directory)` in a new process with private namespaces, or skip the test if that is impossible."""
    probe = [*NEW_NAMESPACES, "sh", "-c", "ip link add type veth && ip link add type bridge"]
    for name in ("ip", "setpriv", "unshare"):
        require_program(name)
    if os.geteuid() != 0 or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs root and namespaces")
    program = f"import pathlib, {scenario.__module__} as m; m.{scenario.__name__}(pathlib.Path.cwd())"
    environment = {"PATH": PATH, "PYTHONPATH": f"{ROOT}:{ROOT}/src", "PYTHONUNBUFFERED": "1"}
    command = ["setpriv", "--pdeathsig=KILL", *NEW_NAMESPACES, sys.executable, "-c", program]
    result = subprocess.run(command, cwd=directory, env=environment)
    for log in sorted(directory.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text()[-4000:]}")
    assert result.returncode == 0, "the scenario failed: see the captured stderr"


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


@dataclass(frozen=True)
class ContainerSpec:
    name: str
    command: Sequence[str]
    variables: Mapping[str, str]
    mounts: Mapping[str, Path]
    """The host directory for each path in the container."""
    user: int = IMAGE_USER
    groups: Sequence[int] = (IMAGE_USER,)
    """The primary group, followed by any others."""


class Network:
    """A bridge and a hosts file, which the calling process shares with the containers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.etc = directory / "etc"
        self._records: dict[str, Sequence[tuple[str, str]]] = {}
        self._numbers = itertools.count(2)
        self.etc.mkdir()
        (self.etc / "host.conf").write_text("multi on\n")
        (self.etc / "nsswitch.conf").write_text("hosts: files\n")
        (self.etc / "hosts").touch()
        self.publish([])
        shell(
            f"""mount -t tmpfs tmpfs /run; mount --bind {self.etc}/hosts /etc/hosts
            ip link set lo up; ip link add bridge0 address 02:00:00:00:00:01 type bridge
            ip address add 10.244.0.1/24 dev bridge0; ip link set bridge0 up"""
        )

    def publish(self, records: Sequence[tuple[str, str]], owner: str = "") -> None:
        """Replace an owner's `(address, name)` records. The file is padded, so that no reader sees it truncated."""
        self._records[owner] = records
        records = [*itertools.chain(*self._records.values())]
        with (self.etc / "hosts").open("r+") as file:
            file.write("".join(f"{address} {name}\n" for address, name in records).ljust(2000, "\n"))

    def attach(self) -> tuple[str, str]:
        """Create a network namespace, and return its name and an address that has never been used."""
        number = next(self._numbers)
        name, address = f"container{number}", f"10.244.0.{number}"
        shell(
            f"""ip netns add {name}; ip link add {name} type veth peer name eth0 netns {name}
            ip link set {name} master bridge0 up; ip -n {name} address add {address}/24 dev eth0
            ip -n {name} link set eth0 up; ip -n {name} link set lo up"""
        )
        return name, address


class Container:
    """A running container. Its output is appended to NAME.log."""

    def __init__(self, network: Network, spec: ContainerSpec) -> None:
        self.spec = spec
        self._network = network
        self._namespace, self.address = network.attach()
        self.enter_network = ["nsenter", f"--net=/run/netns/{self._namespace}"]
        self.process = Process(network.directory / f"{spec.name}.log")
        self.process.spawn(self._wrap(spec.command))

    def _wrap(self, command: Sequence[str]) -> list[str]:
        spec, root = self.spec, self._network.directory / "root"
        image = {path: Path(path) for path in IMAGE_DIRECTORIES if Path(path).exists()} | {"/etc": self._network.etc}
        mounts: dict[str, Any] = {**image, "/dev": "/dev", "/proc": "/proc", **spec.mounts}
        script = [
            f"mkdir -p {root}{path}; mount {'--bind -o ro' if path in image else '--rbind'} {source} {root}{path}"
            for path, source in sorted(mounts.items())
        ]
        for path in spec.mounts:  # A mount point in the read-only /etc must exist beforehand.
            if path.startswith("/etc/"):
                (self._network.etc / path.removeprefix("/etc/")).mkdir(parents=True, exist_ok=True)
        user = [f"--reuid={spec.user}", f"--regid={spec.groups[0]}", f"--groups={','.join(map(str, spec.groups))}"]
        environment = {"PATH": PATH, "PYTHONPATH": f"{ROOT}/src", **spec.variables}
        variables = [f"{name}={value}" for name, value in environment.items()]
        start = ["chroot", str(root), "setpriv", *user, "--no-new-privs", "env", "-i", *variables, *command]
        script.append(f"exec {shlex.join(start)}")
        return [*self.enter_network, "unshare", "--mount", "sh", "-ec", "\n".join(script)]

    def execute(self, command: Sequence[str]) -> bool:
        """Run a command as `kubectl exec` does, and return whether it succeeded."""
        self.process.assert_running()
        return subprocess.run(self._wrap(command)).returncode == 0

    def stop(self, grace_s: float) -> None:
        """Send SIGTERM, require a clean exit within `grace_s`, and make the address unreachable."""
        if self.process.is_running():
            self.process.send(signal.SIGTERM)
        exit_code = self.process.exit_code(grace_s)
        assert exit_code == 0, f"{self.spec.name} exited with {exit_code}"
        shell(f"ip link delete {self._namespace}; ip netns delete {self._namespace}")

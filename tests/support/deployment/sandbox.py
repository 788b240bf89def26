"""Private namespaces and cgroups, in which systemd or a kubelet can run as root without reconfiguring the host.

- The cgroup, IPC, mount, network, PID and UTS namespaces are private. The network has no route to the host.
- `/run` is empty. `/sys` and all sysctls except those of the private network are read-only.
- Each cgroup hierarchy shows only a new child of the test's cgroup, which is removed afterwards.
- The exception is `memory`. Processes stay in the test's memory cgroup, so that its limit still applies, and that
  hierarchy is read-only. Memory limits inside the sandbox therefore cannot be tested.

All other files are the host's: call `Sandbox.hide` for the directories that a program writes to. The sandbox prevents
accidents, and is not a security boundary.
"""

from __future__ import annotations

import os
import secrets
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.support.deadlines import scaled
from tests.support.programs import require_program

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
NAMESPACES: Final = ("--cgroup", "--ipc", "--mount", "--net", "--pid", "--uts")
COMMAND_TIMEOUT_S: Final = scaled(900)

# Process 1 of the sandbox. It exits when its input is closed, even if the test was killed, and the kernel then kills
# all other processes. Bash reaps orphans while it waits. The arguments are pairs of a hierarchy's name and a cgroup.
INIT_SCRIPT: Final = """
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/cgroup
mount -t tmpfs -o mode=755 tmpfs /run/cgroup
while (($#)); do
    mkdir "/run/cgroup/$1"
    mount --bind "$2" "/run/cgroup/$1"
    shift 2
done
mount -o remount,bind,ro /run/cgroup/memory
umount --lazy /sys
mount -t sysfs -o ro sysfs /sys
mount --move /run/cgroup /sys/fs/cgroup
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
ip link set lo up
echo ready
cat
exit  # Bash would replace itself with its last command.
"""


class Sandbox:
    """Runs commands in the namespaces and cgroups that `open_sandbox` has created."""

    def __init__(self, enter_command: list[str], directory: Path) -> None:
        self.directory = directory
        """The working directory of all commands, which also holds the logs."""
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self._enter_command = enter_command

    def wrap_command(self, *command: str | Path) -> list[str]:
        """Return a command line that runs `command` inside the sandbox."""
        return [*self._enter_command, "env", "-C", str(self.directory), *map(str, command)]

    def run(self, *command: str | Path, stdin: str = "", check: bool = True) -> str:
        """Run a command and return its standard output. With `check`, assert that it succeeds."""
        result = subprocess.run(
            self.wrap_command(*command),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        if check and result.returncode != 0:
            raise AssertionError(f"{shlex.join(map(str, command))} failed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def start(self, name: str, *command: str | Path) -> None:
        """Start a daemon that logs to `name`.log and runs until the sandbox is closed."""
        with (self.directory / f"{name}.log").open("ab") as log:
            self.daemons[name] = subprocess.Popen(
                self.wrap_command(*command), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def hide(self, *directories: str) -> None:
        """Mount an empty tmpfs over each of these directories of the host."""
        for directory in directories:
            self.run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)


@contextmanager
def open_sandbox(directory: Path) -> Iterator[Sandbox]:
    """Create a sandbox, and afterwards kill its processes. Skip the test if this machine cannot provide one."""
    if os.geteuid() != 0 or not (CGROUP_ROOT / "memory").is_dir():
        pytest.skip("needs root, and Linux with cgroup v1")
    require_program("ip")
    with ExitStack() as stack:
        mounts, joins = [], []
        for name, cgroup in _current_cgroups().items():
            if name == "memory":
                mounts += [name, str(cgroup)]
            else:
                child = stack.enter_context(_child_cgroup(cgroup))
                mounts += [name, str(child)]
                joins.append(f"echo $$ > {shlex.quote(str(child))}/cgroup.procs")
        join_cgroups = ["sh", "-ec", "; ".join([*joins, 'exec "$@"']), "sh"]
        unshare = ["unshare", *NAMESPACES, "--kill-child", "--mount-proc", "bash", "-ec", INIT_SCRIPT, "init", *mounts]
        daemons = stack.enter_context(ExitStack())
        with subprocess.Popen([*join_cgroups, *unshare], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
            assert parent.stdout is not None and parent.stdout.readline() == b"ready\n", "the sandbox did not start"
            init_pid = subprocess.check_output(["pgrep", "--parent", str(parent.pid)], text=True).strip()
            sandbox = Sandbox([*join_cgroups, "nsenter", "--target", init_pid, *NAMESPACES], directory)
            try:
                yield sandbox
            finally:
                for daemon in sandbox.daemons.values():
                    daemons.callback(daemon.wait)  # Only an empty cgroup can be removed.


def _current_cgroups() -> dict[str, Path]:
    """Return this process's cgroup in each mounted hierarchy, by the name of the mount point."""
    cgroups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        name = controllers.removeprefix("name=") or "unified"
        if (CGROUP_ROOT / name).is_dir():
            cgroups[name] = CGROUP_ROOT / name / path.lstrip("/")
    return cgroups


@contextmanager
def _child_cgroup(parent: Path) -> Iterator[Path]:
    child = parent / f"quorate-test-{secrets.token_hex(4)}"
    child.mkdir()
    try:
        for name in ("cpuset.cpus", "cpuset.mems"):  # A new cpuset is empty, and would accept no process.
            if (child / name).exists():
                (child / name).write_text((parent / name).read_text())
        yield child
    finally:
        for descendant, _, _ in os.walk(child, topdown=False):
            Path(descendant).rmdir()

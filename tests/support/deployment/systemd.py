"""Machines that run systemd as process 1, each with its own root directory and address, inside a sandbox."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.deployment.sandbox import Sandbox
from tests.support.e2e.cluster import eventually

BOOT_SCRIPT = Path(__file__).with_name("boot_systemd.sh")
START_SCRIPT = """
ip netns add $1
ip link add $1 up master machines type veth peer name eth0 netns $1
ip -n $1 address add $2/24 dev eth0
ip -n $1 link set eth0 up
ip -n $1 link set lo up
ip -n $1 route add default dev eth0
for hierarchy in /sys/fs/cgroup/systemd /sys/fs/cgroup/unified; do
    if [ -d $hierarchy ]; then
        mkdir $hierarchy/$1
        echo $$ > $hierarchy/$1/cgroup.procs
    fi
done
echo $$ > $1.pid
exec nsenter --net=/run/netns/$1 unshare --cgroup --ipc --mount --pid --uts --kill-child "$3" "$PWD/$1"
"""
SSH_PACKAGES = ("openssh-server", "libwrap0", "sudo")
"""These are only unpacked, because installing them would start an SSH server on the host."""
SUDO_SCRIPT = """
mkdir -p /etc/pam.d
printf '%s required pam_permit.so\\n' auth account session >/etc/pam.d/sudo
echo 'Defaults secure_path=/usr/local/bin:/usr/sbin:/usr/bin
ALL ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers
"""
SSHD_SCRIPT = """
useradd --system sshd
useradd --create-home --password '*' ann
mkdir -p /etc/ssh /run/sshd
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
echo 'AuthorizedKeysFile /etc/ssh/authorized_keys
Subsystem sftp internal-sftp' >/etc/ssh/sshd_config
/usr/sbin/sshd
"""


class Machine:
    """A booted system. Its journal is in `root`/var/log/journal, for `journalctl --directory`."""

    def __init__(self, sandbox: Sandbox, name: str, address: str) -> None:
        self.address = address
        self.root = sandbox.directory / name
        self.home = self.root / "root"
        self.variables = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8"}
        self._sandbox = sandbox
        self.root.mkdir()
        sandbox.start(name, "sh", "-ec", START_SCRIPT, "sh", name, address, BOOT_SCRIPT)
        find_init = ["sh", "-c", f"pgrep --parent $(cat {name}.pid) --exact systemd"]
        self._pid = eventually(lambda: sandbox.run(*find_init, check=False).strip(), f"systemd starts: see {name}.log")
        self.wait_until("systemctl is-active multi-user.target")
        self.run("systemctl start systemd-journal-flush")
        self.run(SUDO_SCRIPT)

    def run(self, script: str, *, check: bool = True) -> str:
        """Run shell commands as root in `home`, and return their output. With `check`, assert that all succeed."""
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        shell = ["env", "-i", "-C", "/root", *variables, "bash", "-ec", script]
        return self._sandbox.run("nsenter", "--all", "--target", self._pid, *shell, check=check).strip()

    def set_up_ssh(self, hosts: list[Machine]) -> None:
        """Let this machine log in to the hosts as an ordinary user, who may use sudo."""
        key = self.run("mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/id_ed25519.pub")
        (self.home / ".ssh/config").write_text("User ann\nStrictHostKeyChecking accept-new\n")
        for host in hosts:
            host.run(f"{SSHD_SCRIPT}echo '{key}' >/etc/ssh/authorized_keys")

    def wait_until(self, command: str) -> None:
        """Repeat a shell command until it succeeds."""
        eventually(lambda: self.run(f"({command}) >/dev/null && echo yes", check=False), command, every_s=0.5)

    def show(self, unit: str, name: str) -> str:
        """Return one property of a unit."""
        return self.run(f"systemctl show --value --property {name} {unit}")


def boot_machines(sandbox: Sandbox, count: int) -> list[Machine]:
    """Boot machines with the addresses 10.0.0.1, 10.0.0.2 and so on."""
    subprocess.run(["apt-get", "download", "--quiet", *SSH_PACKAGES], cwd=sandbox.directory, check=True)
    for package in sandbox.directory.glob("*.deb"):
        sandbox.run("dpkg-deb", "--extract", package, "packages")
    sandbox.run("ip", "link", "add", "machines", "up", "type", "bridge")
    return [Machine(sandbox, f"machine{number}", f"10.0.0.{number}") for number in range(1, count + 1)]

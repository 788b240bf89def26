"""Runs a shell script in a guest under QEMU's software emulation."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Process
from tests.support.programs import require_program
from tests.virtual_machines.image import CPU_NAMES, build_image, make_disk

BOARDS: Final = {"amd64": "-machine q35 -cpu Westmere", "arm64": "-machine virt -cpu cortex-a72 -smp 2"}
CONSOLES: Final = {"amd64": "ttyS0", "arm64": "ttyAMA0"}
TEST_TIMEOUT_S: Final = scaled(3600)


class Machine(Process):
    """A QEMU process, whose log is the guest's console. The root disk is read-only, and /data is kept between boots.

    The host reaches the guest's `ports` on loopback, and the guest reaches nothing.
    """

    def __init__(self, directory: Path, architecture: str, script: str, *ports: int) -> None:
        super().__init__(directory / "console.log")
        qemu = require_program(f"qemu-system-{CPU_NAMES[architecture]}")
        image = build_image(architecture)
        (directory / "data").mkdir()
        (directory / "data/script.sh").write_text(script)
        data_disk = make_disk(directory / "data")
        forwards = "".join(f",hostfwd=tcp:127.0.0.1:{port}-:{port}" for port in ports)
        self._console = CONSOLES[architecture]
        self._command = shlex.split(f"""
            "{qemu}" {BOARDS[architecture]} -accel tcg -m 2G -nodefaults -no-reboot -display none -serial stdio
            -kernel "{image.kernel}" -device nvme,serial=quorate
            -drive "id=root,if=none,format=raw,readonly=on,file={image.root_disk}" -device nvme-ns,drive=root
            -drive "id=data,if=none,format=raw,file={data_disk}" -device nvme-ns,drive=data
            -netdev user,id=net,restrict=on{forwards} -device virtio-net-pci,netdev=net,romfile=
        """)

    def boot(self, **variables: object) -> None:
        """Start the guest with a new log, and pass environment variables to its script."""
        options = f"console={self._console} quiet panic=-1 no_timer_check root=/dev/nvme0n1 ro rootwait"
        options += " init=/opt/tests/virtual_machines/init.sh"
        options += " mitigations=off norandmaps"  # QEMU can then reuse more of its translated code.
        options += "".join(f" {name}={value}" for name, value in variables.items())
        self.log_path.unlink(missing_ok=True)
        self.spawn([*self._command, "-append", options])

    def wait_for_script(self, code: int = 0) -> None:
        """Wait until the guest turns itself off, and check the exit code of its script."""
        self.exit_code(TEST_TIMEOUT_S)
        assert f"The script exited with code {code}." in self.log_text()

"""Builds a guest's kernel and root disk in `build/virtual-machines`. Packages are only unpacked, never run on the host.

Debian's cloud kernel has NVMe and ext4 built in, so it boots without an initial RAM disk.
"""

from __future__ import annotations

import functools
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.installation.root_file_system import PYTHON_PREFIX, PYTHON_VERSION, install_python
from tests.support.paths import ROOT
from tests.support.programs import require_program

CPU_NAMES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
CONDA_PLATFORMS: Final = {"amd64": "linux-64", "arm64": "linux-aarch64"}
DEBIAN_PACKAGES: Final = "busybox-static,libeatmydata1,libstdc++6"
TEST_REQUIREMENTS: Final = ("hypothesis", "kazoo", "pytest")
LOCK_FILE: Final = ROOT / "requirements-dev.txt"


class Image(NamedTuple):
    kernel: Path
    root_disk: Path


@functools.cache
def build_image(architecture: str) -> Image:
    """Return an image with the current `src` and `tests` in /opt. The downloaded packages are kept between runs."""
    root = ROOT / "build/virtual-machines" / architecture
    stamp, inputs = root / ".stamp", Path(__file__).read_bytes() + LOCK_FILE.read_bytes()
    if not stamp.exists() or stamp.read_bytes() != inputs:
        _unpack_debian(root, architecture)
        install_python(root, f"--platform={CONDA_PLATFORMS[architecture]}")
        _unpack_wheels(root, architecture)
        stamp.write_bytes(inputs)
    for name in ("src", "tests"):
        shutil.rmtree(root / "opt" / name, ignore_errors=True)
        shutil.copytree(ROOT / name, root / "opt" / name, ignore=shutil.ignore_patterns("built"))
    shutil.copy(ROOT / "pyproject.toml", root / "opt")
    # The host compiles the bytecode, because the guest would be slow.
    sources = [f"{PYTHON_PREFIX[1:]}/lib/python{PYTHON_VERSION}", "opt/packages", "opt/src", "opt/tests/support"]
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", "-p/", *sources], cwd=root, check=True)
    [kernel] = root.glob("boot/vmlinuz-*")
    return Image(kernel, make_disk(root))


def make_disk(directory: Path) -> Path:
    """Create a sparse ext4 image beside a directory, with a copy of its files."""
    disk = directory.with_suffix(".ext4")
    disk.unlink(missing_ok=True)
    subprocess.run([require_program("mke2fs"), "-q", "-t", "ext4", "-d", directory, disk, "4G"], check=True)
    return disk


def _unpack_debian(root: Path, architecture: str) -> None:
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir(parents=True)
    options = [f"--architectures={architecture}", f"--include={DEBIAN_PACKAGES},linux-image-cloud-{architecture}"]
    subprocess.run([require_program("mmdebstrap"), "--variant=extract", *options, "bookworm", root], check=True)
    for name in ("data", "proc", "sys", "opt/modules"):
        (root / name).mkdir(parents=True, exist_ok=True)
    for pattern in ("virtio*.ko", "*failover.ko"):
        for module in (root / "lib/modules").rglob(pattern):
            shutil.copy(module, root / "opt/modules")
    shutil.rmtree(root / "lib/modules")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/busybox\n")


def _unpack_wheels(root: Path, architecture: str) -> None:
    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    options = [f"--platform=manylinux{version}_{CPU_NAMES[architecture]}" for version in ("_2_28", "2014")]
    options += [f"--python-version={PYTHON_VERSION}", "--only-binary=:all:", "--no-compile", "--quiet"]
    options += [f"--constraint={LOCK_FILE}", f"--target={root}/opt/packages"]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *requirements, *TEST_REQUIREMENTS], check=True)

"""Builds a Containerfile without a container engine. It requires root and Debian's mmdebstrap."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

HOST_CA_BUNDLE = "/etc/host-ca-certificates.crt"
HOST_FILES = {
    "/etc/resolv.conf": "/etc/resolv.conf",
    "/etc/hosts": "/etc/hosts",
    "/etc/pip.conf": "/etc/pip.conf",
    "/etc/ssl/certs/ca-certificates.crt": HOST_CA_BUNDLE,  # The image installs its own bundle at the original path.
}
"""Host files that the build needs to reach package registries, and their paths in the image."""
MOUNT_AND_CHROOT = "mount --rbind /dev dev && mount -t proc proc proc && exec chroot "


@dataclass
class Image:
    """The root file system and the settings of one build stage."""

    root: Path
    workdir: str = "/"
    environment: dict[str, str] = field(
        default_factory=lambda: {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
    )
    user: str = "root"
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)

    def wrap_command(self, command: list[str]) -> list[str]:
        """Return a command line that runs `command` inside the image."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        chroot_arguments = [
            "--userspec",
            self.user,
            ".",
            "/usr/bin/env",
            "-i",
            "-C",
            self.workdir,
            *variables,
            *command,
        ]
        return [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            f'cd "$0" && {MOUNT_AND_CHROOT} "$@"',
            str(self.root),
            *chroot_arguments,
        ]


def build_image(file: Path, context: Path, base: Path, build_dir: Path) -> Image:
    """Build the stages under `build_dir` and return the last one. Every FROM uses the root file system `base`."""
    stages: dict[str, Image] = {}
    image = Image(base)
    for instruction, arguments in _parse_instructions(file):
        match instruction:
            case "FROM":
                image = Image(build_dir / f"stage-{len(stages)}")
                stages[arguments.partition(" AS ")[2]] = image
                subprocess.run(["cp", "-a", base, image.root], check=True)
                for host_path, image_path in HOST_FILES.items():
                    if Path(host_path).exists():
                        shutil.copy(host_path, image.root / image_path.lstrip("/"))
            case "RUN":
                subprocess.run(image.wrap_command([f"PIP_CERT={HOST_CA_BUNDLE}", "sh", "-c", arguments]), check=True)
            case "COPY":
                *sources, target = arguments.split()
                origin = context
                if sources[0].startswith("--from="):
                    origin = stages[sources.pop(0).removeprefix("--from=")].root
                _copy([origin / source.lstrip("/") for source in sources], image.root, image.workdir, target)
            case "WORKDIR":
                image.workdir = arguments
                (image.root / arguments.lstrip("/")).mkdir(parents=True, exist_ok=True)
            case "ENV":
                name, _, value = arguments.partition("=")
                image.environment[name] = value
            case "USER":
                image.user = arguments
            case "ENTRYPOINT":
                image.entrypoint = json.loads(arguments)
            case "CMD":
                image.command = json.loads(arguments)
            case _:
                assert instruction in ("EXPOSE", "VOLUME"), f"unsupported instruction {instruction}"
    return image


def _parse_instructions(file: Path) -> Iterator[tuple[str, str]]:
    text = re.sub(r"^#.*\n", "", file.read_text(encoding="utf-8"), flags=re.MULTILINE).replace("\\\n", " ")
    for line in filter(None, text.splitlines()):
        instruction, _, arguments = line.partition(" ")
        yield instruction, arguments.strip()


def _copy(sources: list[Path], root: Path, workdir: str, target: str) -> None:
    """Copy each file, and the content of each directory, into the directory `target`."""
    destination = root / str(Path(workdir, target)).lstrip("/")
    destination.mkdir(parents=True, exist_ok=True)
    for source in sources:
        subprocess.run(["cp", "-a", f"{source}/." if source.is_dir() else source, destination], check=True)

"""Carries out the steps of a Containerfile, where there is no engine for it: as root, with Debian's mmdebstrap."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

OF_THIS_MACHINE = ("etc/resolv.conf", "etc/hosts", "etc/pip.conf", "etc/ssl/certs/ca-certificates.crt")
"""How package registries are reached from here; an engine sees to that by itself."""
MOUNTED = "mount --rbind /dev dev && mount -t proc proc proc && exec chroot "


@dataclass
class Image:
    root: Path
    folder: str = "/"
    environment: dict[str, str] = field(default_factory=lambda: {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"})
    user: str = "root"
    entry: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)

    def within(self, command: list[str]) -> list[str]:
        """The command that runs `command` there."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        into = ["--userspec", self.user, ".", "/usr/bin/env", "-i", "-C", self.folder, *variables, *command]
        return ["unshare", "--mount", "sh", "-ec", f'cd "$0" && {MOUNTED} "$@"', str(self.root), *into]


def build(file: Path, context: Path, base: Path, folder: Path) -> Image:
    """What FROM names is always `base`, a root that mmdebstrap has made.  Images are made below `folder`."""
    stages: dict[str, Image] = {}
    image = Image(base)
    for word, rest in _instructions(file):
        match word:
            case "FROM":
                image = Image(folder / f"stage-{len(stages)}")
                stages[rest.partition(" AS ")[2]] = image
                subprocess.run(["cp", "-a", base, image.root], check=True)
                for name in OF_THIS_MACHINE:
                    if Path("/", name).exists():
                        (image.root / name).parent.mkdir(parents=True, exist_ok=True)
                        shutil.copy(Path("/", name), image.root / name)
            case "RUN":
                subprocess.run(image.within(["sh", "-c", rest]), check=True)
            case "COPY":
                *sources, target = rest.split()
                origin = context
                if sources[0].startswith("--from="):
                    origin = stages[sources.pop(0).removeprefix("--from=")].root
                _copy([origin / source.lstrip("/") for source in sources], image.root, image.folder, target)
            case "WORKDIR":
                image.folder = rest
                (image.root / rest.lstrip("/")).mkdir(parents=True, exist_ok=True)
            case "ENV":
                name, _, value = rest.partition("=")
                image.environment[name] = value
            case "USER":
                image.user = rest
            case "ENTRYPOINT":
                image.entry = json.loads(rest)
            case "CMD":
                image.command = json.loads(rest)
            case _:
                assert word in ("EXPOSE", "VOLUME"), f"{word} is not known here"
    return image


def _instructions(file: Path) -> Iterator[tuple[str, str]]:
    text = re.sub(r"^#.*\n", "", file.read_text(encoding="utf-8"), flags=re.MULTILINE).replace("\\\n", " ")
    for line in filter(None, text.splitlines()):
        word, _, rest = line.partition(" ")
        yield word, rest.strip()


def _copy(sources: list[Path], root: Path, folder: str, target: str) -> None:
    """A folder's content goes into `target`; so do files, where that ends with a slash."""
    into = root / str(Path(folder, target)).lstrip("/")
    into.mkdir(parents=True, exist_ok=True)
    for source in sources:
        subprocess.run(["cp", "-a", f"{source}/." if source.is_dir() else source, into], check=True)

"""Builds container images as archives that containerd can import, without a registry or a container engine."""

from __future__ import annotations

import hashlib
import io
import json
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from tests.support.installation.container_builder import build_image
from tests.support.installation.root_file_system import create_base_image
from tests.support.paths import ROOT
from tests.support.programs import require_program

CONTAINERFILE: Final = ROOT / "deploy" / "Containerfile"
CACHE_DIR: Final = ROOT / "build" / "deployment-image"


@dataclass(frozen=True)
class LayeredImage:
    """The layers of an image, as uncompressed tar archives, and the `config` object of the OCI image format."""

    layers: tuple[bytes, ...]
    config: dict[str, Any]

    def with_files(self, files: dict[str, bytes]) -> LayeredImage:
        """Return a derived image that also contains `files`, whose paths are relative to the root."""
        layer = io.BytesIO()
        _write_archive(files, layer)
        return replace(self, layers=(*self.layers, layer.getvalue()))


def save_images(images: dict[str, LayeredImage], path: Path) -> None:
    """Write the images under their names, in the format of `docker save`."""
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    files: dict[str, bytes] = {}
    manifest = []
    for number, (name, image) in enumerate(images.items()):
        layers = {hashlib.sha256(layer).hexdigest(): layer for layer in image.layers}
        root = {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in layers]}
        config = {"os": "linux", "architecture": architecture, "config": image.config, "rootfs": root}
        files |= layers | {f"{number}.json": json.dumps(config).encode()}
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": list(layers)})
    with path.open("wb") as output:
        _write_archive(files | {"manifest.json": json.dumps(manifest).encode()}, output)


def pause_image() -> LayeredImage:
    """Return the image of the idle container that holds a pod's namespaces."""
    busybox = Path(require_program("busybox")).read_bytes()
    return LayeredImage((), {"Entrypoint": ["/busybox", "sleep", "inf"]}).with_files({"busybox": busybox})


def quorate_image() -> LayeredImage:
    """Return the image of deploy/Containerfile, with the source of this checkout.

    The build takes minutes, so it is cached until the Containerfile or pyproject.toml changes. A second layer brings
    the source up to date. If a compiled module has changed since the build, the nodes run the Python source instead.
    """
    inputs = CONTAINERFILE.read_bytes() + (ROOT / "pyproject.toml").read_bytes()
    cache = CACHE_DIR / hashlib.sha256(inputs).hexdigest()[:16]
    if not (cache / "config.json").exists():
        shutil.rmtree(CACHE_DIR, ignore_errors=True)
        cache.mkdir(parents=True)
        _build_containerfile(cache)
    image = LayeredImage(((cache / "root.tar").read_bytes(),), json.loads((cache / "config.json").read_text()))
    changes = dict(_changed_source(cache / "root.tar"))
    return image.with_files(changes) if changes else image


def _changed_source(root_archive: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the path in the image and the current content of each source file that is new or has changed."""
    source = ROOT / "src" / "quorate"
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    with tarfile.open(root_archive) as root:
        members = {member.name: member for member in root}
        package = next(name for name in members if name.endswith("/site-packages/quorate"))
        for name in subprocess.check_output(listing, cwd=source, text=True).splitlines():
            path, file = f"{package}/{name}", source / name
            built = root.extractfile(members[path]) if path in members else None
            if file.exists() and (built is None or built.read() != file.read_bytes()):
                yield path, file.read_bytes()


def _build_containerfile(cache: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        base = Path(directory, "base")
        create_base_image(base)
        image = build_image(CONTAINERFILE, ROOT, base, Path(directory))
        subprocess.run(["tar", "--numeric-owner", "-C", image.root, "-cf", cache / "root.tar", "."], check=True)
    config = {
        "Entrypoint": image.entrypoint,
        "Cmd": image.command,
        "Env": [f"{name}={value}" for name, value in image.environment.items()],
        "User": image.user,
        "WorkingDir": image.workdir,
    }
    (cache / "config.json").write_text(json.dumps(config))


def _write_archive(files: dict[str, bytes], output: BinaryIO) -> None:
    with tarfile.open(fileobj=output, mode="w") as archive:
        for path, content in files.items():
            member = tarfile.TarInfo(path)
            member.size, member.mode = len(content), 0o755
            archive.addfile(member, io.BytesIO(content))

"""MkDocs hook that publishes the laboratory at `lab/`, shows it on the home page, and links each lesson to it.

The export has the same page as `quorate lab`. In place of the server, it has Pyodide with Quorate's modules, and the
views of every scenario. The build fails if it cannot get the runtime. See "The laboratory" in docs/internals/design.md.
"""

from __future__ import annotations

import hashlib
import io
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.metadata import packages_distributions
from pathlib import Path

import msgspec
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

from quorate.lab.demos.api import DEMO_NAMES
from quorate.lab.laboratory import Laboratory, ViewRequest
from quorate.lab.page import page_files
from quorate.lab.reading import PACKAGE_DIR, ReadingLinks, add_laboratory_link, reading_links
from quorate.player.text import to_json

ROOT = Path(__file__).resolve().parents[2]
DOWNLOADS = ROOT / "build" / "pyodide"
LABORATORY = Laboratory()
FRAME_MARKER = "<!-- laboratory -->"
FRAME = """<iframe class="laboratory" src="{url}index.html" title="The laboratory"></iframe>
<p class="laboratory-caption"><a href="{url}"
onclick="this.hash = document.querySelector('.laboratory').contentWindow.location.hash"
>Open the laboratory on its own page</a></p>"""


@dataclass(frozen=True)
class Package:
    """A pinned file of a package registry, and the command that downloads it into the working directory."""

    file_name: str
    sha256: str
    command: Sequence[str]


# Upgrade these together: a wheel fits one ABI of Pyodide. Then review runtime_licenses.txt.
PYODIDE = Package(
    "pyodide-314.0.8.tgz",
    "9a52704e0ae5b07aaacb8e4fed9f1658e8024694a078695ea45ac79dee4cefcb",
    ("npm", "pack", "--ignore-scripts", "pyodide@314.0.8"),
)
MSGSPEC = Package(
    "msgspec-0.23.0-cp314-cp314-pyemscripten_2026_0_wasm32.whl",
    "1836f50ad87e7c56600b648a1b75c3bbcce62835cb1f489435fc5fee8d068831",
    (
        *(sys.executable, "-m", "pip", "download", "--no-deps", "--only-binary=:all:"),
        *("--platform=pyemscripten_2026_0_wasm32", "--python-version=3.14", "msgspec==0.23.0"),
    ),
)
PYODIDE_FILES = ("pyodide.mjs", "pyodide.asm.mjs", "pyodide.asm.wasm", "python_stdlib.zip", "pyodide-lock.json")
LAZY_EXPORTS = (PACKAGE_DIR / "__init__.py", PACKAGE_DIR / "simulation" / "__init__.py")
"""The browser gets these files empty. They only export names, with `lazy` imports, which Python 3.14 cannot parse."""

LIST_IMPORTS = """
import sys, msgspec
before = {*sys.modules}
from quorate.lab.laboratory import Laboratory
for name in sys.argv[1:]:
    Laboratory().view(f"scenario={name}")
print(*sys.modules.keys() - before)
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    def site_url(link: str) -> str:
        """Convert a link of `quorate lab`. source_pages.py, an earlier hook, has added the pages of the source."""
        path, separator, anchor = link.partition("#")
        page = files.src_uris[path.removeprefix("/docs/") if path.startswith("/docs/") else f"source{path}.md"]
        return f"../{page.url}{separator}{anchor}"

    def site_links(name: str) -> ReadingLinks:
        links = reading_links(name)
        return ReadingLinks({key: site_url(url) for key, url in links.lesson.items()}, site_url(links.source))

    for path, content in export(site_links).items():
        files.append(File.generated(config, f"lab/{path}", content=content))
    return files


def on_post_page(output: str, page: Page, config: MkDocsConfig) -> str:
    """Change the finished page, so that the search does not index the additions."""
    url = get_relative_url("lab/", page.url)
    return add_laboratory_link(output, page.file.src_uri, url).replace(FRAME_MARKER, FRAME.format(url=url))


def export(links_of: Callable[[str], ReadingLinks]) -> Mapping[str, bytes]:
    """Return the files of the static laboratory, by relative URL."""
    files = {**page_files(links_of), **server_replacement()}
    files["index.html"] = files["index.html"].replace(b"<body", b"<body data-static", 1)
    return files


@cache  # `mkdocs serve` builds the site again after each edit.
def server_replacement() -> Mapping[str, bytes]:
    """Return the files that transport.js and worker.js read."""
    with tarfile.open(download(PYODIDE)) as archive:
        members = {name: archive.extractfile(f"package/{name}") for name in PYODIDE_FILES}
        runtime = {name: member.read() for name, member in members.items() if member}
    runtime["msgspec.zip"] = download(MSGSPEC).read_bytes()
    files = {}
    live = [name for name in DEMO_NAMES if LABORATORY.view(f"scenario={name}").settings]
    for name in DEMO_NAMES:
        for broken in (0, 1):
            link = f"scenario={name}&broken={broken}"
            # Each view has only its own line of the transcript.
            requests = [ViewRequest(f"{link}&at={at}", "", at) for at in range(LABORATORY.view(link).length + 1)]
            views = [msgspec.Raw(LABORATORY.respond(request)) for request in requests]
            files[f"-/scenarios/{name}-{broken}.json"] = to_json(views)
    runtime["quorate.zip"] = source_archive(live)
    runtime["sizes.json"] = to_json({name: len(content) for name, content in runtime.items()})
    return files | {f"-/runtime/{name}": content for name, content in runtime.items()} | {"licenses.txt": licenses()}


def download(package: Package, directory: Path = DOWNLOADS) -> Path:
    """Return the verified file. The registry's own client downloads it, and so applies the user's mirror and proxy."""
    path = directory / package.file_name
    if not path.exists():
        program, *arguments = package.command
        if (executable := shutil.which(program)) is None:
            raise PluginError(f"Install {program}: the site needs it to download {path.name} for the laboratory.")
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as partial:
            result = subprocess.run([executable, *arguments], cwd=partial, capture_output=True, text=True, check=False)
            if result.returncode:
                raise PluginError(f"Could not download {path.name} for the laboratory:\n{result.stderr}")
            Path(partial, path.name).replace(path)
    if (actual := hashlib.sha256(path.read_bytes()).hexdigest()) != package.sha256:
        raise PluginError(f"{path} has the SHA-256 {actual} instead of {package.sha256}. Delete it, and build again.")
    return path


def source_archive(scenarios: Sequence[str]) -> bytes:
    """Return a ZIP archive of the translations, and of the modules that a new process imports for these scenarios."""
    modules = subprocess.check_output([sys.executable, "-c", LIST_IMPORTS, *scenarios], text=True).split()
    packages = {name.partition(".")[0] for name in modules}
    if missing := packages & packages_distributions().keys() - {"quorate", "msgspec"}:
        raise PluginError(f"The laboratory imports {', '.join(sorted(missing))}, but the browser has only msgspec.")
    names = {name.replace(".", "/") for name in modules}
    sources = [PACKAGE_DIR.parent / f"{name}{suffix}" for name in names for suffix in (".py", "/__init__.py")]
    sources = [path for path in sources if path.is_relative_to(PACKAGE_DIR) and path.exists()]
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        for path in sorted([*sources, *PACKAGE_DIR.glob("player/zh/*.json")]):
            entry = zipfile.ZipInfo(path.relative_to(PACKAGE_DIR.parent).as_posix())  # Its date is fixed.
            archive.writestr(entry, b"" if path in LAZY_EXPORTS else path.read_bytes(), zipfile.ZIP_DEFLATED)
    return buffer.getvalue()


def licenses() -> bytes:
    """Return the licenses of the runtime. Pyodide's package contains none, so a notice links to those."""
    with zipfile.ZipFile(download(MSGSPEC)) as wheel:
        (name,) = (name for name in wheel.namelist() if name.endswith("/LICENSE"))
        texts = {b"msgspec": wheel.read(name), b"Quorate": (ROOT / "LICENSE").read_bytes()}
    sections = b"".join(b"\n\n######## %s\n\n%s" % section for section in texts.items())
    return Path(__file__).with_name("runtime_licenses.txt").read_bytes() + sections

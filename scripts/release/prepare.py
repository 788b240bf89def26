"""Exports the current commit as the source of a release, with the addresses at which it will be published.

The repository contains no such address. This is the only step that writes them, and every artifact is built from its
result. See docs/internals/releasing.md.
"""

from __future__ import annotations

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from quorate import __version__
from quorate.common.docs_links import docs_link

OUTPUT: Final = Path("build/release")
CHART: Final = "deploy/helm/quorate"
CITATION: Final = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
"""A page that a deployment file, a docstring or a comment names by its path in the repository."""
RELATIVE_LINK: Final = re.compile(r'(\]\(|\b(?:href|src|srcset)=")(?![a-z]+:|#)([^)"\s]+)')
RELEASE_TEXT: Final = re.compile(r"<!-- release: (.*?) -->.*?<!-- /release -->", re.DOTALL)
"""Text that is true only in the repository. The opening comment holds its replacement; see `Release.fill`."""
RELEASE_COMMANDS: Final = {
    r"""(pip install (?:--\S+ )*)(['"]?)(?:\.|\$\(ls quorate_cluster-\S+\.whl\))(\[[\w,]+\])?\2(?![\w./])""": (
        r"\1\2quorate-cluster\3=={version}\2"
    ),
    rf"(\bhelm (?:\\\n|[^`\n])*? ){CHART}(?![\w/])": r"\1{chart} --version {version}",
    r"(?m)^image: \{repository: registry\.example\.com/quorate,.*\n": "",
    r"\$ make dist\n(\$ source .*)": r"$ python3.15 -m venv .venv\n\1\n$ pip install quorate-cluster=={version}",
    r" --wheels dist\b": "",
    r"\$ docker build -t quorate .*": "$ docker pull {image}:{version}",
    r"(?m)(\bdocker run (?:.*\\\n)*.* )quorate$": r"\1{image}:{version}",
    r"(\$ docker compose .* up) --build": r"$ curl -fsSL {deploy_archive} | tar -xz\n\1",
}
"""Patterns of code that needs a checkout, and templates of their replacements. A code block cannot hide a comment."""


class ReleaseError(Exception):
    """The tag, the settings or the source do not allow a release."""


@dataclass(frozen=True, slots=True)
class Release:
    """A version, and where it will be published. The addresses have no final slash."""

    version: str
    date: str
    repository_url: str
    site_url: str
    image: str

    @property
    def docs_url(self) -> str:
        return f"{self.site_url}/{self.version}/"

    @property
    def chart(self) -> str:
        return f"oci://{self.image}/charts/quorate"

    def fill(self, template: str) -> str:
        """Replace `{version}`, `{image}`, `{chart}` and `{deploy_archive}` in a text."""
        archive = f"{self.repository_url}/releases/download/v{self.version}/quorate-deploy-{self.version}.tar.gz"
        return template.format(version=self.version, image=self.image, chart=self.chart, deploy_archive=archive)

    def with_published_artifacts(self, markdown: str) -> str:
        """Return the text of a page for a reader who installs the published package, image and chart."""
        markdown = RELEASE_TEXT.sub(lambda match: self.fill(match[1]), markdown)
        for pattern, template in RELEASE_COMMANDS.items():
            markdown = re.sub(pattern, self.fill(template), markdown)
        return markdown

    def check(self, tag: str | None) -> None:
        """Raise `ReleaseError` unless this release can be published. A rehearsal has no tag."""
        if not re.fullmatch(r"\d+\.\d+\.\d+", self.version):
            raise ReleaseError(f"version {self.version} is not X.Y.Z, the only form on which PyPI and Helm agree")
        if tag not in (None, f"v{self.version}"):
            raise ReleaseError(f"the tag is {tag}, but src/quorate/_version.py requires v{self.version}")
        for name, url in (("repository", self.repository_url), ("site", self.site_url)):
            if not re.fullmatch(r"https://[\w.:/~-]+", url):
                raise ReleaseError(f"the address of the {name} must be an https:// URL, but is {url!r}")
        if not re.fullmatch(r"[\w.:-]+(/[\w.-]+)+", self.image):
            raise ReleaseError(f"the image must be REGISTRY/NAME without a tag, but is {self.image!r}")

    def url(self, path: str) -> str:
        """Return the public address of a path in the repository, which may have an anchor."""
        if path.startswith("docs/"):
            return docs_link(path.removeprefix("docs/"), self.docs_url)
        return f"{self.repository_url}/blob/v{self.version}/{path}"

    def with_absolute_links(self, markdown: str, directory: str = ".") -> str:
        """Return the text of a Markdown file in `directory` for a reader who has only that file."""
        return RELATIVE_LINK.sub(
            lambda match: match[1] + self.url(posixpath.normpath(f"{directory}/{match[2]}")), markdown
        )


def replace_once(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(encoding="utf-8"), flags=re.MULTILINE)
    if count != 1:
        raise ReleaseError(f"{file} must match {pattern!r} once, but matches {count} times")
    file.write_text(text, encoding="utf-8")


def write_settings(source: Path, release: Release) -> None:
    """Write the version, the date and the addresses into the files that declare them."""
    version = release.version
    replace_once(source / "CHANGELOG.md", rf"^## {re.escape(version)}(,.*)?$", f"## {version}, {release.date}")
    replace_once(source / "src/quorate/_version.py", r'^DOCS_URL = ""$', f'DOCS_URL = "{release.docs_url}"')
    urls = {
        "Documentation": release.docs_url,
        "Source": release.repository_url,
        "Issues": f"{release.repository_url}/issues",
        "Changelog": f"{release.repository_url}/releases",
    }
    table = "".join(f'{name} = "{url}"\n' for name, url in urls.items())
    replace_once(source / "pyproject.toml", r"^(?=\[project\.scripts\])", f"[project.urls]\n{table}\n")
    site = f"site_url: {release.site_url}/\nextra:\n  version:\n    provider: mike\n"
    replace_once(source / "mkdocs.yml", r"^(?=site_name:)", site)
    replace_once(source / CHART / "Chart.yaml", r"^version:.*", f"version: {version}")
    chart = f'appVersion: "{version}"\nhome: {release.docs_url}\nsources: ["{release.repository_url}"]'
    replace_once(source / CHART / "Chart.yaml", r"^appVersion:.*", chart)
    replace_once(source / CHART / "values.yaml", r"^(image:\n(?: .*\n)*?  repository:).*", rf"\1 {release.image}")
    compose = source / "deploy/compose.yaml"
    replace_once(compose, r"^  image: .*\n  pull_policy: .*", f"  image: {release.image}:{version}")
    replace_once(compose, r"^    build: .*\n", "")
    replace_once(compose, r" --build\b", "")
    for unit in source.glob("deploy/*.service"):
        replace_once(unit, r"^(Description=.*)", rf"\1\nDocumentation={release.url('docs/operations/index.md')}")


def write_links(source: Path, release: Release) -> None:
    """Rewrite the links, statements and commands that are valid only in the repository."""
    for pattern in ("*.md", "docs/**/*.md", "deploy/**/*", "src/**/*.py"):
        for file in source.glob(pattern):
            if file.is_dir():
                continue
            path, text = file.relative_to(source), file.read_text(encoding="utf-8")
            if file.suffix != ".md":
                text = CITATION.sub(lambda match: release.url(match[0]), text)
            else:
                text = release.with_published_artifacts(text)
                if not path.is_relative_to("docs"):  # MkDocs resolves the links of the site.
                    text = release.with_absolute_links(text, path.parent.as_posix())
            file.unlink()  # This turns the chart's symbolic links into files, which every system can unpack.
            file.write_text(text, encoding="utf-8")


def release_notes(source: Path, release: Release) -> str:
    changelog = (source / "CHANGELOG.md").read_text(encoding="utf-8")
    changes = changelog.partition(f"## {release.version}, {release.date}\n")[2].partition("\n## ")[0]
    return (
        f"- [Documentation]({release.docs_url})\n"
        f"- Package: `pip install quorate-cluster=={release.version}`\n"
        f"- Image: `{release.image}:{release.version}`\n"
        f"- Chart: `{release.chart}`, version {release.version}\n{changes}"
    )


def prepare(release: Release) -> None:
    """Replace `OUTPUT` with the release's source, its notes, and the variables for build.sh and publish.sh."""
    source = OUTPUT / "source"
    shutil.rmtree(OUTPUT, ignore_errors=True)
    source.mkdir(parents=True)
    subprocess.run(["tar", "-xC", source], input=subprocess.check_output(["git", "archive", "HEAD"]), check=True)
    write_settings(source, release)
    write_links(source, release)
    (OUTPUT / "notes.md").write_text(release_notes(source, release), encoding="utf-8")
    variables = f"VERSION={release.version}\nIMAGE={release.image}\nREPOSITORY_URL={release.repository_url}\n"
    (OUTPUT / "release.env").write_text(variables, encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tag", help="the tag that is being released; omit it in a rehearsal")
    parser.add_argument("--repository-url", required=True, help="the repository's page on GitHub")
    parser.add_argument("--site-url", required=True, help="the documentation site, without a version")
    parser.add_argument("--image", required=True, help="the name of the container image, without a tag")
    options = parser.parse_args()
    date = subprocess.check_output(["git", "log", "-1", "--format=%cs"], text=True).strip()
    release = Release(
        __version__, date, options.repository_url.rstrip("/"), options.site_url.rstrip("/"), options.image.lower()
    )
    try:
        release.check(options.tag)
        if subprocess.call(["git", "diff", "--quiet", "HEAD"]):
            raise ReleaseError("there are uncommitted changes, which the release would not contain")
        prepare(release)
    except ReleaseError as error:
        sys.exit(f"Cannot release: {error}")


if __name__ == "__main__":
    main()

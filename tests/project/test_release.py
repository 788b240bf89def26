"""Tests the release workflow, and the source that scripts/release/prepare.py makes for it."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from markdown_it import MarkdownIt
from mkdocs.structure.files import File

from quorate import __version__
from scripts.release.prepare import CHART, CITATION, Release, ReleaseError, release_notes, write_links, write_settings
from scripts.soak.catalog import SOAK_SEEDS, STEPS
from tests.support.paths import DOCS, ROOT
from tests.support.programs import require_program

WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
JOBS = WORKFLOW["jobs"]
RELEASE = Release(
    __version__,
    "2030-01-02",
    "https://git.example/team/quorate",
    "https://site.example/quorate",
    "images.example/team/q",
)


@pytest.mark.needs("actionlint", "shellcheck")
def test_workflows_and_scripts_pass_their_linters() -> None:
    actionlint, shellcheck = require_program("actionlint"), require_program("shellcheck")
    subprocess.run([actionlint, "-shellcheck", shellcheck, *ROOT.glob(".github/workflows/*")], cwd=ROOT, check=True)
    subprocess.run([shellcheck, *ROOT.glob("scripts/release/*.sh")], check=True)


def required_jobs(name: str) -> set[str]:
    """Return a job and all the jobs that must succeed before it."""
    return {name}.union(*map(required_jobs, JOBS[name].get("needs", [])))


def test_nothing_is_published_before_a_pushed_tag_is_built_and_tested() -> None:
    assert WORKFLOW["permissions"] == {"contents": "read"}
    writers = {name for name, job in JOBS.items() if "write" in job.get("permissions", {}).values()}
    assert writers == {name for name in JOBS if name.startswith("publish-")}
    for name in writers:
        assert JOBS.keys() - writers <= required_jobs(name)
        assert {JOBS[each].get("if") for each in required_jobs(name)} == {None, "github.event_name == 'push'"}


def test_soak_jobs_together_run_all_of_make_soak() -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["soak"]
    parts = " ".join(job["strategy"]["matrix"]["part"])
    targets = {"campaigns" if step.kind == "campaign" else step.command.split()[1] for step in STEPS}
    # GitHub's runners are not Debian with cgroup v1, and the integration tests have their own job.
    assert targets - set(parts.split()) <= {"deployment", "virtual-machines", "integration"}
    assert sum(map(int, re.findall(r"SEEDS=(\d+)", parts))) == SOAK_SEEDS


def test_tag_must_match_the_version() -> None:
    RELEASE.check(f"v{__version__}")
    with pytest.raises(ReleaseError, match=f"requires v{__version__}"):
        RELEASE.check("v0.0.1")


@pytest.mark.parametrize("change", [{"version": "1.0.0rc1"}, {"site_url": ""}, {"image": "images.example/q:1"}])
def test_unusable_setting_is_refused(change: dict[str, str]) -> None:
    with pytest.raises(ReleaseError):
        replace(RELEASE, **change).check(None)


def test_links_have_the_addresses_that_mkdocs_assigns() -> None:
    for path in (file.relative_to(DOCS).as_posix() for file in DOCS.rglob("*.*")):
        url = File(path, str(DOCS), "site", use_directory_urls=True).url.removeprefix("./")
        assert RELEASE.url(f"docs/{path}#part") == f"{RELEASE.docs_url}{url}#part"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source = tmp_path_factory.mktemp("release")
    for name in ("deploy", "docs", "src"):
        shutil.copytree(
            ROOT / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__", "built")
        )
    for file in (*ROOT.glob("*.md"), ROOT / "pyproject.toml", ROOT / "mkdocs.yml"):
        shutil.copy(file, source)
    write_settings(source, RELEASE)
    write_links(source, RELEASE)
    return source


@pytest.mark.integration
class TestPreparedSource:
    def test_description_and_notes_have_only_absolute_links(self, source: Path) -> None:
        for markdown in ((source / "README.md").read_text(), release_notes(source, RELEASE)):
            links = re.findall(r'(?:href|src|srcset)="(.*?)"', MarkdownIt().render(markdown))
            assert len(links) > 1 and [link for link in links if not link.startswith(("http", "#"))] == []
        urls = tomllib.loads((source / "pyproject.toml").read_text())["project"]["urls"]
        assert urls["Documentation"] == RELEASE.docs_url

    def test_no_page_says_that_quorate_is_unreleased(self, source: Path) -> None:
        claim = re.compile(r"not on PyPI|not been released|not released yet|no release yet|尚未(正式)?发布")
        assert [page for page in source.rglob("*.md") if claim.search(page.read_text())] == []

    def test_no_page_installs_from_a_checkout(self, source: Path) -> None:
        checkout = re.compile(
            rf"pip install [^`\n]*(?<!\w)\.|\.whl|make dist|\$ make run|docker build|up --build|[ `=]\.?/?{CHART}"
            r"|file://\S*helm|registry\.example\.com/quorate|<!-- /?release"
        )
        pages = set(source.rglob("*.md")) - {source / "CONTRIBUTING.md", *source.glob("docs/internals/*")}
        assert [line for page in pages for line in page.read_text().splitlines() if checkout.search(line)] == []

    @pytest.mark.parametrize(
        ("page", "command"),
        [
            ("README.md", "pip install quorate-cluster==VERSION\n"),
            ("README.zh-CN.md", "pip install quorate-cluster==VERSION\n"),
            ("docs/getting-started/index.md", "$ pip install quorate-cluster==VERSION\n"),
            ("docs/zh/getting-started/index.md", "`pip install 'quorate-cluster[re2]==VERSION'`"),
            ("docs/operations/deploy.md", ":/var/lib/quorate images.example/team/q:VERSION\n"),
            ("docs/operations/deploy.md", "$ pip install quorate-cluster==VERSION\n"),
            ("docs/operations/deploy.md", " --operator ann --client shop\n"),
            ("docs/operations/upgrade.md", 'pip install --upgrade "quorate-cluster[re2]==VERSION"\n'),
            ("docs/operations/kubernetes.md", " oci://images.example/team/q/charts/quorate --version VERSION "),
            ("docs/operations/kubernetes.md", "/team/quorate/releases/download/vVERSION/quorate-deploy-VERSION.tar.gz"),
            (f"{CHART}/README.md", " oci://images.example/team/q/charts/quorate --version VERSION "),
        ],
    )
    def test_page_installs_the_published_version(self, source: Path, page: str, command: str) -> None:
        assert command.replace("VERSION", __version__) in (source / page).read_text()

    def test_deployment_guide_has_at_most_15_simple_commands(self, source: Path) -> None:
        for root in (ROOT, source):
            steps = (root / "docs/operations/deploy.md").read_text().partition("[production checklist]")[0]
            commands = re.findall(r"^\$ (.*)", steps, re.MULTILINE)
            assert len(commands) <= 15 and commands[-1].startswith("quorate lock")
            assert not re.search(r"[;&|]", "".join(commands))

    def test_compose_file_pulls_the_image(self, source: Path) -> None:
        for service in yaml.safe_load((source / "deploy/compose.yaml").read_text())["services"].values():
            assert service["image"] == f"{RELEASE.image}:{__version__}"
            assert not service.keys() & {"build", "pull_policy"}

    def test_deployment_files_link_to_the_site(self, source: Path) -> None:
        files = [file for file in source.glob("deploy/**/*") if file.is_file()]
        assert [file for file in files if CITATION.search(file.read_text())] == []
        alerts = (source / "deploy/alerts.yml").read_text()
        assert alerts.count(f"runbook: {RELEASE.docs_url}") == alerts.count("- alert: ")
        assert f"\nDocumentation={RELEASE.docs_url}" in (source / "deploy/quorate.service").read_text()

    def test_help_has_an_unbroken_link_to_the_site(self, source: Path) -> None:
        command = [sys.executable, "-m", "quorate", "agent", "--help"]
        output = subprocess.check_output(command, env={"PYTHONPATH": str(source / "src"), "COLUMNS": "50"}, text=True)
        assert f"{RELEASE.docs_url}operations/consul-agent/\n" in output

    def test_chart_has_the_version_and_the_image(self, source: Path) -> None:
        chart, values = (yaml.safe_load((source / CHART / name).read_text()) for name in ("Chart.yaml", "values.yaml"))
        assert chart["version"] == chart["appVersion"] == __version__
        assert values["image"]["repository"] == RELEASE.image

    def test_version_needs_a_section_in_the_changelog(self, source: Path) -> None:
        with pytest.raises(ReleaseError, match="CHANGELOG"):
            write_settings(source, replace(RELEASE, version="0.0.1"))

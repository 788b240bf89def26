"""Runs the project of docs/guides/django.md, and a plain activity that uses Django's models."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.doc_pages import Page
from tests.support.paths import DOCS, ROOT

PLUGINS = ("--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "quorate.pytest_plugin")


@pytest.mark.timeout(0)  # Each of the inner tests has its own timeout.
def test_django_project_passes_its_tests(tmp_path: Path) -> None:
    project = shutil.copytree(ROOT / "tests" / "support" / "django_project", tmp_path / "project")
    page = Page(DOCS / "guides" / "django.md")
    for block in page.blocks:
        if block.file is not None:
            with (project / block.file).open("a") as file:
                file.write(block.code)
    # The inner tests start their own servers, and are not part of this run of pytest.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "PYTEST_"))}
    environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    outputs = ""
    for command in (
        ["django", "migrate", "--run-syncdb"],
        ["django", "test", "shop"],
        ["pytest", *PLUGINS, "--quiet", "--tb=short", "--timeout=120", "backend_checks.py"],
    ):
        result = subprocess.run(
            [sys.executable, "-m", *command], cwd=project, env=environment, capture_output=True, text=True
        )
        assert result.returncode == 0, result.stdout + result.stderr
        outputs += result.stderr
    assert "Ran 1 test" in outputs


@quorate.activity(keep_result=60)
def count_groups() -> int:
    raise AssertionError("the worker runs the function of the same name in JOBS")


SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LOGGING = {"version": 1, "handlers": {"out": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["out"]}}
"""
JOBS = """
import quorate
from django.contrib.auth.models import Group

@quorate.activity(keep_result=60)
def count_groups() -> int:
    Group.objects.create(name="staff")
    return Group.objects.count()
"""


def test_plain_activity_uses_models_without_the_tasks_api(quorate_server: quorate.Server, tmp_path: Path) -> None:
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "jobs.py").write_text(JOBS)
    command = [sys.executable, "-P", "-m", "quorate", "worker", "quorate.django", "jobs"]
    unconfigured = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert unconfigured.returncode and "DJANGO_SETTINGS_MODULE" in unconfigured.stderr
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
    subprocess.run([sys.executable, "-m", "django", "migrate"], cwd=tmp_path, env=environment, check=True)
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as worker, quorate.Client() as client:
        try:
            assert client.queue("default").submit(count_groups).result(timeout=scaled(30)) == 1
        finally:
            worker.terminate()

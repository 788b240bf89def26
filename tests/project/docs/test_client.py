"""Tests that run every example in the `quorate.Client` guide and the recipe pages."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from tests.support.client import doc_examples
from tests.support.client.doc_examples import DOCS, Page
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.e2e.cluster import PortReservation
from tests.support.etcd.python_etcd3 import prepare

pytest_plugins = ["pytester"]

GUIDE = Page("client.md")
RECIPES = [Page(f"recipes/{path.name}") for path in sorted((DOCS / "recipes").glob("*.md"))]
LONG_RUNNING_PROGRAMS = {"worker.py": "resizing cat.jpg", "planner.py": "planning deliveries in term"}
"""Maps each program that runs until it receives a signal to the start of its output."""


@pytest.fixture
def examples_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quorate_server: quorate.Server) -> Path:
    """A working directory with the example files of all recipe pages. `QUORATE_URL` points to a running server."""
    for page in RECIPES:
        for name, code in page.files().items():
            assert not (tmp_path / name).exists(), f"two pages define {name}"
            (tmp_path / name).write_text(code, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("QUORATE_URL", quorate_server.address)
    return tmp_path


def test_guide_examples_print_the_documented_output(examples_dir: Path) -> None:
    GUIDE.run()


@pytest.mark.parametrize("name", ["from_redis_py", "from_kazoo", "from_python_etcd3"])
def test_quorate_examples_in_migration_guides_run(examples_dir: Path, name: str) -> None:
    Page(f"recipes/{name}.md").run()


def test_kazoo_examples_run_against_quorate(quorate_server: quorate.Server) -> None:
    page = Page("recipes/from_kazoo.md")
    try:
        page.run("kazoo", {"127.0.0.1:2181": quorate_server.zookeeper})
    finally:
        page.names["zk"].stop()


def test_redis_py_examples_run_against_redis(tmp_path: Path) -> None:
    pytest.importorskip("redis", reason="REDIS EXAMPLES NOT TESTED: pip install redis")
    if shutil.which("redis-server") is None:
        pytest.skip("REDIS EXAMPLES NOT TESTED: install redis-server")
    ports = PortReservation()
    (port,) = ports.take(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            assert any("Ready to accept connections" in line for line in server.stdout)
            Page("recipes/from_redis_py.md").run("redis", {"6379": str(port)})
        finally:
            server.terminate()
            ports.release()


@pytest.mark.skipif(not os.environ.get("PYTHON_ETCD3"), reason="needs a separate environment: set PYTHON_ETCD3=1")
def test_python_etcd3_examples_run_against_quorate(quorate_server: quorate.Server) -> None:
    suite, python = prepare()
    port = quorate_server.address.rpartition(":")[2]
    program: list[str | Path] = [python, doc_examples.__file__, "recipes/from_python_etcd3.md", "etcd3", f"2379={port}"]
    subprocess.run(program, env={**os.environ, "PYTHONPATH": str(suite)}, check=True, timeout=TIMEOUT_S)


def test_every_public_name_is_documented() -> None:
    client_methods = [
        name for name in vars(quorate.Client) if not name.startswith("_") and name not in ("portal", "close")
    ]
    assert [name for name in client_methods if f"client.{name}(" not in GUIDE.text] == []
    pages = ("testing.md", "own_state_machine.md", "objects.md", "consistency.md")
    texts = GUIDE.text + "".join(Page(name).text for name in pages)
    assert [name for name in quorate.__all__ if not re.search(rf"\b{name}\b", texts)] == []


def test_relative_links_and_anchors_resolve() -> None:
    def headings(path: Path) -> set[str]:
        titles = re.findall(r"^#+ (.*)$", path.read_text(encoding="utf-8"), re.MULTILINE)
        return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in titles}

    for page in (GUIDE, *RECIPES):
        for link, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", page.text):
            target = page.path.parent / link if link else page.path
            assert target.exists(), f"{page.path.name}: {link}"
            assert not anchor or anchor in headings(target), f"{page.path.name}: {link}#{anchor}"


def test_every_recipe_key_prefix_is_documented() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in Path(quorate.__file__).parent.glob("client/**/*.py"))
    recipe_types = {"sessions", *re.findall(r'(?:recipe_prefix|recipe_key)\("([\w-]+)"', source)}
    assert len(recipe_types) > 10
    assert [recipe_type for recipe_type in sorted(recipe_types) if f"`quorate/{recipe_type}/" not in GUIDE.text] == []


def test_example_tests_in_recipe_pages_pass(examples_dir: Path, pytester: pytest.Pytester) -> None:
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider", "--rootdir", str(examples_dir), str(examples_dir))
    test_count = sum(page.text.count("\ndef test_") for page in RECIPES)
    assert test_count
    result.assert_outcomes(passed=test_count)


def test_example_programs_in_recipe_pages_run(examples_dir: Path, quorate_server: quorate.Server) -> None:
    for file in sorted(examples_dir.glob("*.py")):
        if not file.name.startswith("test_") and file.name not in LONG_RUNNING_PROGRAMS:
            runpy.run_path(str(file), run_name="__main__")
    with quorate.Client(quorate_server.address) as client:
        client.queue("pictures").put({"file": "cat.jpg"})
        for name, first_output in LONG_RUNNING_PROGRAMS.items():
            with subprocess.Popen([sys.executable, name], stdout=subprocess.PIPE, text=True, env=os.environ) as process:
                assert process.stdout is not None
                assert process.stdout.readline().startswith(first_output)
                process.send_signal(signal.SIGTERM)
            assert process.returncode == 0
        assert client.election("planner").leader() is None

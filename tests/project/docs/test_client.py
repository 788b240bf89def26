"""Tests that the client guides are complete. `test_examples.py` runs their examples."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.doc_pages import Page
from tests.support.etcd.python_etcd3 import prepare
from tests.support.paths import DOCS

GUIDES = DOCS / "guides"


def test_every_client_method_is_documented() -> None:
    text = "".join(path.read_text(encoding="utf-8") for path in GUIDES.glob("*.md"))
    methods = [name for name in vars(quorate.Client) if not name.startswith("_") and name != "close"]
    assert len(methods) > 10
    assert [name for name in methods if f"client.{name}(" not in text] == []


def test_every_recipe_key_prefix_is_documented() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in Path(quorate.__file__).parent.glob("client/**/*.py"))
    recipe_types = {"sessions", *re.findall(r'(?:recipe_prefix|recipe_key)\("([\w-]+)"', source)}
    assert len(recipe_types) > 10
    text = (GUIDES / "keys.md").read_text(encoding="utf-8")
    assert [recipe_type for recipe_type in sorted(recipe_types) if f"`quorate/{recipe_type}/" not in text] == []


def test_index_links_to_every_guide() -> None:
    links = re.findall(r"\]\(([\w-]+\.md)\)", (GUIDES / "index.md").read_text(encoding="utf-8"))
    assert {"index.md", *links} == {path.name for path in GUIDES.glob("*.md")}


@pytest.mark.soak
def test_python_etcd3_example_runs_against_quorate(quorate_server: quorate.Server) -> None:
    suite, python = prepare()
    (example,) = [block.code for block in Page(GUIDES / "from-python-etcd3.md").blocks if "import etcd3" in block.code]
    code = example.replace("2379", quorate_server.address.rpartition(":")[2])
    subprocess.run([python, "-c", code], env={**os.environ, "PYTHONPATH": str(suite)}, check=True, timeout=TIMEOUT_S)
    with quorate.Client(quorate_server.address) as client:
        entry = client.get("color")
    assert entry is not None
    assert entry.text == "blue"

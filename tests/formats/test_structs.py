"""Tests that tags do not depend on class names, and that a change of a tag or a field cannot go unnoticed."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import quorate
from quorate.node.replication.messages import OpenedEnvelope
from tests.formats.structs import GOLDEN_STRUCTS, SAMPLES, encode_samples

SIMULATOR_PACKAGE = "quorate.simulation."
"""Simulator structs need no sample, because they stay within one process. Those in plan and trace files do have
samples.
"""

NEVER_SERIALIZED = frozenset({OpenedEnvelope})


EXTERNAL_API_PACKAGES = (
    "quorate.services.consul.api.",
    "quorate.services.consul.browse",
    "quorate.services.consul.agent.aliases",
)
"""Consul's HTTP API dictates the field names of these structs."""


def all_structs() -> Iterator[type[msgspec.Struct]]:
    for module in pkgutil.walk_packages(quorate.__path__, "quorate."):
        if not module.name.endswith(".__main__"):
            for value in vars(importlib.import_module(module.name)).values():
                if type(value) is type(msgspec.Struct) and value.__module__ == module.name:
                    yield value


def structs_that_need_a_sample() -> Iterator[type[msgspec.Struct]]:
    """Yield every tagged or array-like struct, except for abstract base classes and the layouts of old formats."""
    for struct in all_structs():
        config = struct.__struct_config__
        is_serialized = config.tag is not None or (config.array_like and not struct.__subclasses__())
        if is_serialized and not struct.__module__.startswith((SIMULATOR_PACKAGE, "quorate.conversion.")):
            yield struct


def implicit_tags(source: str) -> list[str]:
    """Return the names of the classes whose tag msgspec derives from the class name."""
    if not re.search(r"\btag(_field)?\s*=", source):
        return []  # Parsing every module would take seconds.
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef):
            options = {keyword.arg: keyword.value for keyword in node.keywords}
            tag = options.get("tag")
            is_literal = isinstance(tag, ast.Constant) and tag.value is not True
            if options.keys() & {"tag", "tag_field"} and not is_literal:
                names.append(node.name)
    return names


def test_samples_encode_to_the_golden_bytes() -> None:
    assert encode_samples() == GOLDEN_STRUCTS.read_text().splitlines(), (
        'a tag, a field order or a serialized field name changed. See "Changing a format" in docs/internals/formats.md'
    )


def test_every_serialized_struct_has_a_sample() -> None:
    assert set(structs_that_need_a_sample()) - {type(sample) for sample in SAMPLES} == NEVER_SERIALIZED


def test_serialized_field_names_equal_attribute_names() -> None:
    for struct in all_structs():
        if not struct.__module__.startswith(EXTERNAL_API_PACKAGES):
            assert struct.__struct_encode_fields__ == struct.__struct_fields__, struct


def test_no_tag_is_derived_from_a_class_name() -> None:
    paths = sorted(Path(quorate.__path__[0]).rglob("*.py"))
    violations = [f"{path}: {name}" for path in paths for name in implicit_tags(path.read_text(encoding="utf-8"))]
    assert not violations, 'give each struct a literal tag, such as tag="Vote"'


@pytest.mark.parametrize("option", ["tag=True", "tag=str.lower", 'tag="raft.{}".format', 'tag_field="kind"'])
def test_implicit_tag_is_detected(option: str) -> None:
    assert implicit_tags(f"class Vote(Struct, {option}): ...") == ["Vote"]

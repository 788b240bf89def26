"""Tests that run the examples in `docs/guides/testing.md` in a separate pytest process."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import DOCS

pytest_plugins = ["pytester"]

PAGE = DOCS / "testing.md"


@pytest.mark.processes
def test_example_tests_and_program_pass(pytester: pytest.Pytester) -> None:
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL):
        name, _, code = block.partition("\n")
        pytester.makepyfile(**{name.removeprefix("# ").removesuffix(".py"): code})
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider", "--durations=0")
    result.assert_outcomes(passed=4)
    result = pytester.runpython(pytester.path / "small_program.py")
    assert result.outlines == ["hello"]

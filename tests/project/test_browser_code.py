"""Checks the JavaScript under src/ with Biome and the TypeScript compiler, in the versions of package-lock.json."""

from __future__ import annotations

import subprocess

import pytest

from quorate.net.wire import admin
from tests.support.paths import ROOT
from tests.support.programs import require_program
from tests.support.typescript import declare_structs

pytestmark = pytest.mark.needs("node")


def check(program: str, *arguments: str) -> None:
    command = [require_program("node"), require_program(ROOT / "node_modules" / ".bin" / program), *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_scripts_are_formatted_and_pass_the_linter() -> None:
    """`npx biome check --write` fixes the formatting."""
    check("biome", "check", "--error-on-warnings", "--colors=off")


def test_scripts_agree_with_the_types_of_the_admin_api() -> None:
    declarations = ROOT / "build" / "admin.d.ts"
    declarations.parent.mkdir(exist_ok=True)
    declarations.write_text(declare_structs(admin, "Admin"), encoding="utf-8")
    check("tsc")

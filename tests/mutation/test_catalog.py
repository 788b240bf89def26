"""Tests that every mutant fits the current source code and names a check. They run no simulations."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutation.apply import NotApplicableError, mutate
from tests.mutation.catalog import ALL, MUTANTS
from tests.mutation.lint import Definitions, find_misfits, find_undefined_names
from tests.mutation.mutant import Change, Mutant, is_test
from tests.mutation.records import SEEDS_FILE, read_seeds
from tests.support.paths import ROOT
from tests.support.source_modules import MODULES, Module, read_modules


@pytest.fixture(scope="module")
def definitions() -> Definitions:
    return Definitions(MODULES.values())


def is_same_syntax(left: object, right: object) -> bool:
    """Compare syntax trees, ignoring positions. Unlike comparing `ast.dump`, this stops at the first difference."""
    if type(left) is not type(right):
        return False
    if isinstance(left, ast.AST):
        return all(is_same_syntax(getattr(left, name), getattr(right, name)) for name in left._fields)
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_same_syntax, left, right, strict=True))
    return left == right


def test_catalog_has_enough_mutants_with_unique_names() -> None:
    assert len(MUTANTS) == len(ALL) >= 44


def test_seed_file_is_sorted_and_names_only_existing_mutants() -> None:
    names = list(read_seeds(SEEDS_FILE))
    assert [name for name in names if name not in MUTANTS] == [], f"rename or remove these entries of {SEEDS_FILE}"
    assert names == sorted(names)


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
@pytest.mark.integration
def test_mutant_applies_and_fits_the_code(mutant: Mutant, definitions: Definitions) -> None:
    assert mutant.changes
    for name in mutant.modules():
        original, mutated = MODULES[name], Module(name, mutate(mutant, name, MODULES[name].text))
        compile(mutated.tree, name, "exec")
        # Compare syntax trees, so that a change to whitespace or comments does not count as a mutation.
        assert not is_same_syntax(mutated.tree, original.tree), name
        assert [*find_misfits(original, mutated, definitions)] == [], name


@pytest.mark.integration
def test_mutants_use_no_undefined_names(tmp_path: Path) -> None:
    sources = {f"{each.name}-{name}": mutate(each, name, MODULES[name].text) for each in ALL for name in each.modules()}
    assert find_undefined_names(sources | {"broken": "print(x)"}, tmp_path) == ["broken: Undefined name `x`"]


@pytest.mark.parametrize(
    "statement", ["return", "self.gone", "x.gone", "self.get_x()", "x.get_x(1, 2)", "x.get_x(y=1)", "A(1)"]
)
def test_lint_reports_code_that_does_not_fit(statement: str) -> None:
    original = Module("a", "class A:\n def get_x(self, x) -> int:\n  return x")
    mutated = Module("a", original.text.replace("return x", statement))
    assert len([*find_misfits(original, mutated, Definitions([original]))]) == 1


def test_every_mutant_names_an_existing_check() -> None:
    packages = ("quorate.checking.", "quorate.lab.", "quorate.simulation.")
    checkers = [module for name, module in MODULES.items() if name.startswith(packages)]
    checkers += read_modules(ROOT / "tests/support/two_phase_commit").values()
    strings = {part for module in checkers for part in module.text.split('"')}
    computed = {"session read", "bounded read", "error AssertionError", "hang"}
    for mutant in ALL:
        assert len(mutant.checks) == 1 or not any(map(is_test, mutant.checks)), mutant.name
    for check in {check for mutant in ALL for check in mutant.checks} - strings - computed:
        path, _, test = check.partition("[")[0].partition("::")
        assert test and f"def {test}(" in (ROOT / path).read_text(encoding="utf-8"), check


def test_whitespace_and_comments_do_not_change_syntax() -> None:
    assert is_same_syntax(ast.parse("f(x, 1)"), ast.parse("\nf( x,1 )  # comment"))


def test_snippet_must_occur_exactly_once() -> None:
    mutant = Mutant("any", "nothing", (Change("a.b", "x = 1\n", "x = 2\n"),), check="any")
    for source in ("x = 3\n", "x = 1\nx = 1\n"):
        with pytest.raises(NotApplicableError, match=r"expected once in a\.b"):
            mutate(mutant, "a.b", source)
    assert mutate(mutant, "a.c", "x = 3\n") == "x = 3\n"


def run_python(*lines: str) -> subprocess.CompletedProcess[str]:
    program = "\n".join(["from tests.mutation import apply, catalog", *lines])
    return subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["create_after_session_end", "vote_before_fsync", "retry_lost_proposals"])
def test_import_loads_mutated_module(name: str) -> None:
    result = run_python(
        f"mutant = catalog.MUTANTS[{name!r}]",
        "apply.apply(mutant)",
        "import quorate.simulation.runner.run",  # imports all node and service modules
        "apply.check_applied(mutant)",
        "from quorate.services.zookeeper.store import store",
        "print(hasattr(store, '_is_gone'))",
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.strip() == str(name == "create_after_session_end")


@pytest.mark.integration
def test_mutant_applied_too_late_or_never_loaded_is_an_error() -> None:
    late = run_python("import quorate.consensus.raft.state", "apply.apply(catalog.MUTANTS['vote_without_persisting'])")
    assert late.returncode != 0 and "imported before it was applied" in late.stderr
    unused = run_python(
        "mutant = catalog.MUTANTS['vote_without_persisting']", "apply.apply(mutant)", "apply.check_applied(mutant)"
    )
    assert unused.returncode != 0 and "applied but not loaded" in unused.stderr

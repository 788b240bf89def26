"""Tests that every mutant applies to the current source code. They run no simulations."""

from __future__ import annotations

import ast
import subprocess
import sys
from functools import cache, lru_cache
from pathlib import Path

import pytest

from tests.mutation.apply import NotApplicableError, mutate
from tests.mutation.catalog import ALL, MUTANTS
from tests.mutation.mutant import Change, Mutant
from tests.mutation.records import SEEDS_FILE, read_seeds
from tests.support.paths import ROOT


@cache
def read_source(module: str) -> str:
    return (ROOT / "src" / Path(*module.split("."))).with_suffix(".py").read_text(encoding="utf-8")


@lru_cache(maxsize=16)  # Mutants of one module are mostly adjacent, and syntax trees slow down garbage collection.
def parse_source(module: str) -> ast.Module:
    return ast.parse(read_source(module))


def is_same_syntax(left: object, right: object) -> bool:
    """Compare syntax trees, ignoring positions. Unlike comparing `ast.dump`, this stops at the first difference."""
    if type(left) is not type(right):
        return False
    if isinstance(left, ast.AST):
        return all(is_same_syntax(getattr(left, name), getattr(right, name)) for name in left._fields)
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_same_syntax, left, right))
    return left == right


def test_catalog_has_enough_mutants_with_unique_names() -> None:
    assert len(MUTANTS) == len(ALL) >= 44


def test_seed_file_is_sorted_and_names_only_existing_mutants() -> None:
    names = list(read_seeds(SEEDS_FILE))
    assert [name for name in names if name not in MUTANTS] == [], f"rename or remove these entries of {SEEDS_FILE}"
    assert names == sorted(names)


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
@pytest.mark.integration
def test_mutant_applies_and_changes_syntax_tree(mutant: Mutant) -> None:
    assert mutant.changes
    for module in mutant.modules():
        mutated = ast.parse(mutate(mutant, module, read_source(module)))
        compile(mutated, module, "exec")
        # Compare syntax trees, so that a change to whitespace or comments does not count as a mutation.
        assert not is_same_syntax(mutated, parse_source(module)), module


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
        "import quorate.lab.simulation.runner.run",  # imports all node and service modules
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

"""Compiled modules are used where they are made of the source that is there, and only then."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from quorate.__main__ import run
from quorate.cli.main import main
from quorate.compilation import build
from quorate.compilation.finder import DIGEST_FILE_NAME, EXTENSION_FILES, BuildState, build_state, source_digest
from quorate.compilation.modules import SOURCE_PATHS


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """A small one with all parts."""
    for part in SOURCE_PATHS:
        file = tmp_path / part if part.endswith(".py") else tmp_path / part / "module.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text("number = 1\n")
    return tmp_path


def test_a_change_of_the_source_is_noticed(package: Path) -> None:
    built = package / "built"
    assert build_state(built, package) is BuildState.MISSING
    built.mkdir()
    (built / DIGEST_FILE_NAME).write_text(source_digest(package))
    assert build_state(built, package) is BuildState.CURRENT
    (package / "node" / "module.py").write_text("number = 2\n")
    assert build_state(built, package) is BuildState.OUTDATED
    (package / "node" / "module.py").write_text("number = 1\n")
    assert build_state(built, package) is BuildState.CURRENT
    (package / "node" / ".#module.py").symlink_to("nowhere")  # as Emacs does
    assert build_state(built, package) is BuildState.CURRENT
    (package / "node" / "module.py").rename(package / "node" / "other.py")
    assert build_state(built, package) is BuildState.OUTDATED


def test_libraries_of_another_system_are_not_used(package: Path) -> None:
    built = package / "built"
    for file in EXTENSION_FILES.values():
        (built / file).parent.mkdir(parents=True, exist_ok=True)
        (built / file).write_bytes(b"no library of this system")
    (built / DIGEST_FILE_NAME).write_text(source_digest(package))
    script = (
        "import sys; from pathlib import Path; from quorate.compilation.finder import use_compiled;"
        "print(use_compiled(Path(sys.argv[1]), Path(sys.argv[2])).name);"
        "import quorate.node.replication.driver; print(quorate.node.replication.driver.__file__)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, built, package], capture_output=True, text=True, check=True
    ).stdout
    assert done.split()[0] == "UNUSABLE" and done.split()[1].endswith("driver.py")


def test_what_is_missing_is_said(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(build, "find_spec", lambda _: None)
    with pytest.raises(build.MissingToolsError, match=r"pip install 'mypy\[mypyc\]>=2.0'"):
        build.build(tmp_path / "built" / "here")
    monkeypatch.undo()
    monkeypatch.setenv("CC", "no-such-compiler -O2")
    with pytest.raises(build.MissingToolsError, match=r"no C compiler \(no-such-compiler\)"):
        build.build(tmp_path / "built" / "here")
    assert not list(tmp_path.iterdir())


def test_the_command_says_what_nodes_run() -> None:
    result = CliRunner().invoke(main, ["compile", "--check"])
    assert result.output == f"nodes run {build_state().value}\n"
    assert result.exit_code == (build_state() is not BuildState.CURRENT)


SIMULATE = """
import json, sys
if sys.argv[1] == "compiled":
    from quorate.compilation.finder import use_compiled
    use_compiled()
from quorate.simulation.runner.run import PlanOptions, run_seed
outcome = run_seed(5, PlanOptions(service="etcd", duration_s=8.0))
print(json.dumps([outcome.digest, sys.modules["quorate.node.replication.driver"].__file__]))
"""


@pytest.mark.thorough
@pytest.mark.skipif(build_state() is not BuildState.CURRENT, reason="not compiled: quorate compile")
def test_a_simulated_run_is_the_same_to_the_last_byte() -> None:
    """The simulator's checks hold for what nodes run: from one seed, source and machine code give one trace."""
    environment = {name: value for name, value in os.environ.items() if name != "QUORATE_COMPILED"}
    (digest, source), (compiled_digest, library) = (
        json.loads(
            subprocess.run(
                [sys.executable, "-c", SIMULATE, what], capture_output=True, text=True, check=True, env=environment
            ).stdout
        )
        for what in ("source", "compiled")
    )
    assert (Path(source).suffix, Path(library).suffix) == (".py", ".so")
    assert digest == compiled_digest


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("node --config node.toml", True),
        ("serve shop.py --config node.toml", True),
        ("serve --config=node.toml shop.py", True),
        ("serve shop.py", False),
        ("recover --config node.toml", False),
    ],
)
def test_every_command_that_runs_a_node_loads_the_compiled_modules(arguments: str, expected: bool) -> None:
    with (
        patch("sys.argv", ["quorate", *arguments.split()]),
        patch("quorate.compilation.finder.use_compiled") as use_compiled,
        patch("quorate.cli.main.main"),
    ):
        run()
    assert use_compiled.called == expected

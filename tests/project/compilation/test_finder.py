"""Tests that compiled modules are used if, and only if, they were built from the current source."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from quorate.__main__ import run
from quorate.cli.main import main
from quorate.common.compilation import build
from quorate.common.compilation.finder import DIGEST_FILE_NAME, NODE, SIMULATOR, BuildState, build_state, source_digest
from quorate.common.compilation.modules import SOURCE_PATHS


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """A minimal package with one file for each entry of `SOURCE_PATHS`."""
    for source_path in SOURCE_PATHS:
        file = tmp_path / source_path if source_path.endswith(".py") else tmp_path / source_path / "module.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text("number = 1\n")
    return tmp_path


def test_source_change_makes_the_build_outdated(package: Path) -> None:
    build_dir = package / "built"
    target = replace(NODE, build_dir=build_dir)
    assert build_state(target, package) is BuildState.MISSING
    build_dir.mkdir()
    (build_dir / DIGEST_FILE_NAME).write_text(source_digest(package))
    assert build_state(target, package) is BuildState.CURRENT
    (package / "node" / "module.py").write_text("number = 2\n")
    assert build_state(target, package) is BuildState.OUTDATED
    (package / "node" / "module.py").write_text("number = 1\n")
    assert build_state(target, package) is BuildState.CURRENT
    (package / "node" / ".#module.py").symlink_to("nowhere")  # an Emacs lock file
    assert build_state(target, package) is BuildState.CURRENT
    (package / "node" / "module.py").rename(package / "node" / "other.py")
    assert build_state(target, package) is BuildState.OUTDATED


def test_unloadable_libraries_fall_back_to_the_source(package: Path) -> None:
    build_dir = package / "built"
    for file in NODE.extension_files().values():
        (build_dir / file).parent.mkdir(parents=True, exist_ok=True)
        (build_dir / file).write_bytes(b"no library of this system")
    (build_dir / DIGEST_FILE_NAME).write_text(source_digest(package))
    script = (
        "import sys; from pathlib import Path; from quorate.common.compilation.finder import NODE, use_compiled;"
        "from dataclasses import replace;"
        "print(use_compiled(replace(NODE, build_dir=Path(sys.argv[1])), Path(sys.argv[2])).name);"
        "import quorate.node.replication.driver; print(quorate.node.replication.driver.__file__)"
    )
    output = subprocess.run(
        [sys.executable, "-c", script, build_dir, package], capture_output=True, text=True, check=True
    ).stdout
    assert output.split()[0] == "UNUSABLE" and output.split()[1].endswith("driver.py")


def test_build_reports_missing_tools(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(build, "find_spec", lambda _: None)
    with pytest.raises(build.MissingToolsError, match=r"pip install 'mypy\[mypyc\]>=2.0'"):
        build.build(replace(NODE, build_dir=tmp_path / "built" / "here"))
    monkeypatch.undo()
    monkeypatch.setenv("CC", "no-such-compiler -O2")
    with pytest.raises(build.MissingToolsError, match=r"no C compiler was found \(no-such-compiler\)"):
        build.build(replace(NODE, build_dir=tmp_path / "built" / "here"))
    assert not list(tmp_path.iterdir())


def test_compile_check_reports_the_build_state() -> None:
    result = CliRunner().invoke(main, ["compile", "--check"])
    assert result.output == f"nodes run {build_state().value}\n"
    assert result.exit_code == (build_state() is not BuildState.CURRENT)


SIMULATION_SCRIPT = """
import json, sys
if sys.argv[1] == "compiled":
    from quorate.common.compilation.finder import use_compiled_for_simulator
    use_compiled_for_simulator()
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
outcome = run(generate_plan(5, PlanOptions(service="all", duration_s=8.0)))
print(json.dumps([outcome.digest, sys.modules["quorate.node.replication.driver"].__file__]))
"""


@pytest.mark.integration
@pytest.mark.skipif(
    BuildState.CURRENT not in (build_state(NODE), build_state(SIMULATOR)),
    reason="requires compiled modules: run `quorate compile`",
)
def test_compiled_and_source_simulations_have_the_same_digest() -> None:
    """The same seed gives the same trace in both modes, so the simulator's results also hold for compiled modules."""
    environment = {name: value for name, value in os.environ.items() if name != "QUORATE_COMPILED"}
    (digest, source), (compiled_digest, library) = (
        json.loads(
            subprocess.run(
                [sys.executable, "-c", SIMULATION_SCRIPT, mode],
                capture_output=True,
                text=True,
                check=True,
                env=environment,
            ).stdout
        )
        for mode in ("source", "compiled")
    )
    assert (Path(source).suffix, Path(library).suffix) == (".py", ".so")
    assert digest == compiled_digest


def test_simulate_falls_back_to_the_build_for_nodes() -> None:
    with (
        patch("sys.argv", ["quorate", "simulate"]),
        patch("quorate.common.compilation.finder.loaded_target", return_value=None),
        patch("quorate.common.compilation.finder.use_compiled", return_value=BuildState.MISSING) as use_compiled,
        patch("quorate.cli.main.main"),
    ):
        run()
    assert [call.args for call in use_compiled.call_args_list] == [(SIMULATOR,), (NODE,)]


WORKER_SCRIPT = """
import sys
from quorate.common.compilation.finder import TARGETS, use_compiled
from quorate.simulation.runner.process_pool import ProcessPool
use_compiled(TARGETS["simulator"])
with ProcessPool(1, eval) as pool:
    pool.submit(0, "__import__('importlib').import_module('quorate.simulation.runtime.loop').__file__", 60)
    print(pool.wait(60)[0][2])
"""


@pytest.mark.soak
@pytest.mark.skipif(build_state(SIMULATOR) is not BuildState.CURRENT, reason="run `quorate compile --simulator`")
def test_simulator_workers_load_the_compiled_modules_of_their_parent() -> None:
    assert subprocess.check_output([sys.executable, "-c", WORKER_SCRIPT], text=True).strip().endswith(".so")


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
def test_commands_that_run_a_node_load_the_compiled_modules(arguments: str, expected: bool) -> None:
    with (
        patch("sys.argv", ["quorate", *arguments.split()]),
        patch("quorate.common.compilation.finder.use_compiled") as use_compiled,
        patch("quorate.cli.main.main"),
    ):
        run()
    assert use_compiled.called == expected

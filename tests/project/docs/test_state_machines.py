"""Tests that run the examples in `docs/guides/state-machines.md`."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import quorate
from quorate.simulation.user import Simulate
from tests.support.fixtures.peer_addresses import Peers
from tests.support.paths import DOCS

PAGE = DOCS / "own_state_machine.md"


@pytest.fixture
def blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The page's Python code blocks, in order. The first block can be imported as `stock`."""
    code_blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    (tmp_path / "stock.py").write_text(code_blocks[0], encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(__import__("sys").modules, "stock", raising=False)
    return code_blocks


def run(code: str, **namespace: Any) -> dict[str, Any]:
    exec(compile(code, str(PAGE), "exec"), namespace)
    return namespace


@pytest.mark.processes
def test_single_node_example_prints_the_expected_output(
    blocks: list[str], peers: Peers, capsys: pytest.CaptureFixture[str]
) -> None:
    namespace = run(blocks[1].replace("asyncio.run(main(int(sys.argv[1])))", ""))
    namespace["MEMBERS"] = dict(enumerate(peers(1)))

    async def run_and_check_output() -> None:
        node = asyncio.create_task(namespace["main"](0))
        output = ""
        while output.count("\n") < 3 and not node.done():
            await asyncio.sleep(0.01)
            output += capsys.readouterr().out
        node.cancel()
        await asyncio.wait([node])
        assert output == "3\nsold out: apples\n3\n"

    asyncio.run(run_and_check_output())


@pytest.mark.processes
def test_embedded_cluster_example_passes(blocks: list[str]) -> None:
    namespace = run(f"import quorate\nfrom stock import Stock\n{blocks[2]}")
    asyncio.run(namespace["test_stock"]())


def test_simulation_example_runs_both_commands(blocks: list[str], simulate: Simulate) -> None:
    runs: list[Counter[str]] = []

    def simulate_one_seed(**options: Any) -> None:
        runs.append(simulate(**{**options, "seeds": 1, "duration_s": 2}))

    run(blocks[3])["test_stock"](simulate_one_seed)
    assert runs[0]["add"] and runs[0]["take"]


def test_every_public_state_machine_name_is_documented() -> None:
    text = PAGE.read_text(encoding="utf-8")
    state_machine_names = [name for name in quorate.__all__ if "statemachine" in getattr(quorate, name).__module__]
    assert state_machine_names
    assert [name for name in state_machine_names if f"quorate.{name}" not in text] == []
    assert {name: getattr(quorate, name).__doc__ for name in quorate.__all__}
    with pytest.raises(AttributeError, match="has no attribute 'Nothing'"):
        _ = quorate.Nothing  # type: ignore[attr-defined]

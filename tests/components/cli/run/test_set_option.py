"""The command line refuses two values for one setting, instead of dropping one of them."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from quorate.cli.run.node import node


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--set", "outbound.deny=a", "--set", "outbound.deny=b"], "outbound.deny is set twice"),
        (["--node", "1", "--set", "node=2"], "node is also set by another argument"),
    ],
)
def test_conflicting_values_are_refused(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(node, arguments)
    assert (result.exit_code, message in result.output) == (2, True), result.output

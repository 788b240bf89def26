"""Golden trace tests.

Each file in `traces/` scripts one scenario and records everything that the protocol does in it.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorate.consensus.paxos import PROTOCOL as PAXOS
from quorate.consensus.paxos.ballots import make_ballot
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import PROTOCOL as ZAB
from tests.support.consensus.trace_script import ScriptRunner

TRACES_DIR = Path(__file__).parent / "traces"
PROTOCOLS_BY_NAME = {protocol.name: protocol for protocol in (*PROTOCOLS.values(), PAXOS, ZAB)}
TRACES = sorted(path for path in TRACES_DIR.glob("*/*.txt") if path.parent.name in PROTOCOLS_BY_NAME)

ENCODED_BALLOT = re.compile(r"\b(\d+)(\d{9})\b")
DOTTED_BALLOT = re.compile(r"\b(\d+)\.(\d+)\b")


def encode_ballots(text: str) -> str:
    """Convert the ballots in a Paxos trace from `round.node` notation to integers."""
    return DOTTED_BALLOT.sub(lambda pair: str(make_ballot(int(pair[1]), int(pair[2]))), text)


def format_ballots(text: str) -> str:
    return ENCODED_BALLOT.sub(lambda ballot: f"{ballot[1]}.{int(ballot[2])}", text)


@pytest.mark.parametrize("path", TRACES, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_protocol_matches_golden_trace(path: Path, request: pytest.FixtureRequest) -> None:
    protocol = PROTOCOLS_BY_NAME[path.parent.name]
    golden = path.read_text()
    script = ScriptRunner(protocol, protocol.hard_state_for_term)
    actual = format_ballots(script.run(encode_ballots(golden))) if protocol is PAXOS else script.run(golden)
    if request.config.getoption("--update-traces", default=False):
        path.write_text(actual)
    else:
        assert actual == golden, (
            f"{path.name} differs: run `pytest tests/components/consensus --update-traces`, then git diff"
        )

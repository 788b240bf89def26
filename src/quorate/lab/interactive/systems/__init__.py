"""The protocols of the laboratory. Each module connects the real code of a protocol and its checkers to a run."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate.lab.interactive.run import LabProtocol

PROTOCOLS: Final[Mapping[str, LabProtocol]] = MappingProxyType({protocol.name: protocol for protocol in ()})
"""The protocols by name, in the order of the page's menu."""

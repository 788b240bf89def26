"""Work in pieces (`runtime.steps`): a step counts about so many versions looked at, or KiB copied.

Each takes a microsecond or two.
"""

from __future__ import annotations

from typing import Final

PIECE: Final = 250
"""The usual cost between two stops."""
SORTING_COST: Final = 500
"""Of `services.steps.SORTED_AT_ONCE` keys."""

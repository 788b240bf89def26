"""The actions with which a reader controls a run, and their text form in a URL, such as `step:12,crash:1,write`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.player.text import Text

MAX_ACTIONS: Final = 10_000
READ_LEVELS: Final = ("strong", "session", "eventual")

_NODE: Final = ":[1-9]"
_MESSAGE: Final = ":[0-9]{1,7}(:[12])?"
SYNTAX: Final = MappingProxyType(
    {
        "step": ("step[:COUNT]", "(:[1-9][0-9]{0,8})?"),
        "write": ("write[:NODE][:VALUE]", f"({_NODE})?(:[A-Za-z][A-Za-z0-9=_-]{{0,11}})?"),
        "read": (f"read:NODE:{'|'.join(READ_LEVELS)}", f"{_NODE}:({'|'.join(READ_LEVELS)})"),
        **{name: (f"{name}:NODE", _NODE) for name in ("crash", "restart", "timeout")},
        "partition": ("partition:NODE[:NODE...]", f"({_NODE}){{1,6}}"),
        **{name: (name, "") for name in ("heal", "hold-timers", "release-timers")},
        **{name: (f"{name}:MESSAGE[:RUN]", _MESSAGE) for name in ("deliver", "drop", "delay", "duplicate")},
    }
)
"""For each action, its usage and the pattern of its arguments. RUN is 2 for the second run of a comparison."""


class InvalidLink(ValueError):
    """The settings or actions of a run are malformed. The message says what is accepted."""

    def __init__(self, text: Text) -> None:
        super().__init__(text)
        self.text = text


class Action(NamedTuple):
    """One step of a run, or one intervention."""

    name: str
    numbers: tuple[int, ...] = ()
    value: str = ""

    def __str__(self) -> str:
        return ":".join([self.name, *map(str, self.numbers), *filter(None, [self.value])])

    @property
    def names_message(self) -> bool:
        return SYNTAX[self.name][1] == _MESSAGE


STEP: Final = Action("step")


def parse_actions(text: str, node_count: int) -> tuple[Action, ...]:
    """Parse a comma-separated list of actions, and expand `step:COUNT`. Raises `InvalidLink`."""
    actions: list[Action] = []
    if not text:
        return ()
    for word in text.split(","):
        name, *arguments = word.split(":")
        if name not in SYNTAX:
            raise InvalidLink(
                Text("unknown action {word!r}: expected one of {choices}", word=word[:40], choices=", ".join(SYNTAX))
            )
        usage, pattern = SYNTAX[name]
        if re.fullmatch(pattern, word.removeprefix(name)) is None:
            raise InvalidLink(Text("invalid action {word!r}: expected {usage}", word=word[:40], usage=usage))
        value = arguments.pop() if arguments and not arguments[-1].isdecimal() else ""
        action, count = Action(name, tuple(map(int, arguments)), value), 1
        if name == "step":
            action, count = STEP, max(action.numbers, default=1)
        elif not action.names_message and max(action.numbers, default=0) > node_count:
            raise InvalidLink(
                Text(
                    "invalid action {word!r}: the nodes are numbered from 1 to {node_count}",
                    word=word,
                    node_count=node_count,
                )
            )
        if len(actions) + count > MAX_ACTIONS:
            raise InvalidLink(
                Text("a run has at most {limit:,} steps: rewind it or start a new one", limit=MAX_ACTIONS)
            )
        actions += [action] * count
    return tuple(actions)


def format_actions(actions: Iterable[Action]) -> str:
    """Return the text that `parse_actions` reads."""
    words: list[str] = []
    for action, repeats in groupby(actions):
        count = len([*repeats])
        words += [f"step:{count}"] if action == STEP and count > 1 else [str(action)] * count
    return ",".join(words)

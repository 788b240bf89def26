"""Reads and writes the part of the laboratory's URL after `#`, which determines a run completely.

protocol=raft&nodes=5&seed=7&actions=step:40,write,crash:1,step:90&at=42
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode

from quorate.lab.interactive.actions import Action, InvalidLink, format_actions, parse_actions
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.player.text import Text

MAX_LINK_LENGTH: Final = 32_000
MAX_ACTIONS_LENGTH: Final = 31_500
"""Leaves room for the other fields, so that the longest run can still be rewound and have its rules switched off."""
MIN_NODES: Final = 3
MAX_NODES: Final = 7
MAX_SEED: Final = 999_999_999


@dataclass(frozen=True, slots=True)
class Settings:
    """The choices that a reader makes before a run starts."""

    protocol: str = "raft"
    nodes: int = 5
    seed: int = 0
    off: tuple[str, ...] = ()
    """The names of the safety rules that are switched off."""
    compare: str = ""
    """The protocol that runs beside the first one, if any."""

    @property
    def protocols(self) -> tuple[str, ...]:
        return (self.protocol, self.compare) if self.compare else (self.protocol,)


@dataclass(frozen=True, slots=True)
class Link:
    """A run, and the position in it that is shown. `str` returns its text."""

    settings: Settings
    actions: tuple[Action, ...]
    at: int
    """The number of actions that have been applied. The others have been rewound, and can be replayed."""

    def __str__(self) -> str:
        settings = self.settings
        fields = {
            "protocol": settings.protocol,
            "compare": settings.compare,
            "nodes": settings.nodes,
            "seed": settings.seed,
            "off": ",".join(settings.off),
            "actions": format_actions(self.actions),
            "at": self.at if self.at < len(self.actions) else "",
        }
        return urlencode({name: value for name, value in fields.items() if value != ""}, safe=":,")


def split_fields(text: str) -> dict[str, str]:
    """Return the fields of a link, or of a URL that ends with one. Raises `InvalidLink`."""
    if len(text) > MAX_LINK_LENGTH:
        raise InvalidLink(
            Text("a link has at most {limit:,} characters, not {length:,}", limit=MAX_LINK_LENGTH, length=len(text))
        )
    fields: dict[str, str] = {}
    for name, value in parse_qsl(text.rpartition("#")[2], keep_blank_values=True):
        if name in fields:
            raise InvalidLink(Text("the link has the field {name!r} twice", name=name[:40]))
        fields[name] = value
    return fields


def parse_link(fields: Mapping[str, str]) -> Link:
    """Return the run that the fields describe. Missing fields have defaults. Raises `InvalidLink`."""
    for name in fields:
        check_choice(Text("field"), name, ("protocol", "compare", "nodes", "seed", "off", "actions", "at"))
    defaults = Settings()
    settings = Settings(
        fields.get("protocol", defaults.protocol),
        read_number(fields, "nodes", defaults.nodes, MIN_NODES, MAX_NODES),
        read_number(fields, "seed", defaults.seed, 0, MAX_SEED),
        tuple(sorted(set(fields["off"].split(",")))) if fields.get("off") else (),
        fields.get("compare", ""),
    )
    for name in settings.protocols:
        check_choice(Text("protocol"), name, PROTOCOLS)
    for name in settings.off:
        check_choice(
            Text("rule"), name, {rule.name: None for each in settings.protocols for rule in PROTOCOLS[each].rules}
        )
    actions = parse_actions(fields.get("actions", ""), settings.nodes)
    if len(quote(fields.get("actions", ""), safe=":,")) > MAX_ACTIONS_LENGTH:
        raise InvalidLink(
            Text(
                "a run's actions have at most {limit:,} characters: rewind it or start a new one",
                limit=MAX_ACTIONS_LENGTH,
            )
        )
    if not settings.compare and any(action.names_message and action.numbers[1:] == (2,) for action in actions):
        raise InvalidLink(Text("an action names a message of run 2, but the link has no field 'compare'"))
    return Link(settings, actions, read_number(fields, "at", len(actions), 0, len(actions)))


def check_choice(kind: Text, value: str, choices: Collection[str]) -> None:
    if value not in choices:
        raise InvalidLink(
            Text(
                "unknown {kind} {value!r}: expected one of {choices}",
                kind=kind,
                value=value[:40],
                choices=", ".join(choices),
            )
        )


def read_number(fields: Mapping[str, str], name: str, default: int, lowest: int, highest: int) -> int:
    text = fields.get(name, str(default))
    if re.fullmatch("[0-9]{1,9}", text) is None or not lowest <= int(text) <= highest:
        raise InvalidLink(
            Text(
                "{name} must be a number from {lowest} to {highest}, not {text!r}",
                name=name,
                lowest=lowest,
                highest=highest,
                text=text[:40],
            )
        )
    return int(text)

"""Sentences that the laboratory shows in English or Chinese.

As with gettext, the English template is the key of its translation in `zh/*.json`. A test checks that every
`Text("...")` in the source has one.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from typing import Literal, TypeAlias

import msgspec

Language: TypeAlias = Literal["en", "zh"]


class Text:
    """A `str.format` template with its arguments, which may be other texts. `str` returns the English version."""

    __slots__ = ("arguments", "template")

    def __init__(self, template: str, /, **arguments: object) -> None:
        """The arguments must be immutable, because they are formatted only if the text is shown."""
        self.template = template
        self.arguments = arguments

    def __str__(self) -> str:
        return self.template.format_map(self.arguments)

    def in_chinese(self) -> str:
        arguments = {
            name: each.in_chinese() if isinstance(each, Text) else each for name, each in self.arguments.items()
        }
        return chinese_templates().get(self.template, self.template).format_map(arguments)


def translate(text: Text | str, language: Language) -> str:
    """Return a text in `language`. A plain string is the same in every language."""
    return text.in_chinese() if language == "zh" and isinstance(text, Text) else str(text)


@cache
def chinese_templates() -> Mapping[str, str]:
    """Return the translation of each English template."""
    templates: dict[str, str] = {}
    for file in sorted(files("quorate.player").joinpath("zh").iterdir(), key=lambda file: file.name):
        templates |= msgspec.json.decode(file.read_bytes(), type=dict[str, str])
    return templates


def to_json(value: object) -> bytes:
    """Encode a value for the browser. Each `Text` in it becomes `{"en": ..., "zh": ...}`."""
    return msgspec.json.encode(value, enc_hook=lambda text: {"en": str(text), "zh": text.in_chinese()})

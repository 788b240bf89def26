"""Parser for the subset of EDN (Clojure's data notation) that Jepsen histories use.

It supports maps, vectors, lists, sets, keywords, symbols, strings, characters, numbers, nil, booleans, tagged values,
comments and `#_` (https://github.com/edn-format/edn). It also accepts what Clojure's printer adds: metadata, `##Inf`,
`##NaN` and `#:namespace{...}`.

The edn-format package (0.8.0) cannot replace it. It rejects unregistered tags such as `#jepsen.history.Op`, merges the
keys `1` and `true`, and does not report the line of a value, which the checker's explanations cite.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from types import MappingProxyType

from quorate.checking.history import MAX_NESTING_DEPTH, HistoryError, JsonValue

TOKEN_PATTERN = re.compile(
    r"""(?P<space>[\s,]+|;[^\n]*)"""
    r"""|(?P<open>\#\{|[\[({])|(?P<close>[\])}])"""
    r"""|(?P<discard>\#_)|(?P<metadata>\#?\^)|(?P<symbolic>\#\#[-A-Za-z]+)"""
    r"""|(?P<namespace>\#:[^\s,\[\](){}";:]+)|(?P<tag>\#[A-Za-z][^\s,\[\](){}";]*)"""
    r"""|"(?P<string>(?:[^"\\]|\\.)*)\""""
    r"""|(?P<character>\\(?:[A-Za-z0-9]+|[^\s]))"""
    r"""|(?P<atom>[^\s,\[\](){}";\\#][^\s,\[\](){}";\\]*)""",
    re.DOTALL,
)
CLOSING_DELIMITERS = MappingProxyType({"[": "]", "(": ")", "{": "}", "#{": "}"})
NUMBER_PATTERN = re.compile(r"[+-]?\d+(?P<fraction>\.\d*)?(?P<exponent>[eE][+-]?\d+)?[NM]?", re.ASCII)
MAX_DIGITS = 1000
ESCAPE_PATTERN = re.compile(r"\\(u[0-9A-Fa-f]{4}|.)", re.DOTALL)
ESCAPES = MappingProxyType({"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f", '"': '"', "\\": "\\", "/": "/"})
NAMED_CHARACTERS = MappingProxyType(
    {"newline": "\n", "space": " ", "tab": "\t", "return": "\r", "formfeed": "\f", "backspace": "\b"}
)
CODE_POINT_PATTERN = re.compile(r"u[0-9A-Fa-f]{4}")
SYMBOLIC_VALUES = ("##Inf", "##-Inf", "##NaN")


@dataclass(frozen=True, slots=True)
class EdnForm:
    """An EDN value parsed from a Jepsen history file, and the line on which it starts."""

    line: int
    value: JsonValue


@dataclass(slots=True)
class _Token:
    """A lexical token of EDN text. `kind` is the name of the group in `TOKEN_PATTERN` that matched."""

    kind: str
    text: str
    line: int


def read_forms(text: str) -> Iterator[EdnForm]:
    """Yield the top-level values in `text`, converted to JSON values.

    A top-level vector or list is flattened into its items. Keywords become strings that start with a colon, symbols
    become strings, and lists and sets become arrays. Tags and metadata are dropped. A map key that is not a string
    becomes its JSON text prefixed with `#`, so that `1` and `"1"` remain distinct. `##Inf`, `##NaN` and decimals that a
    float cannot represent exactly (`1.1M`) become strings.

    Raises:
        HistoryError: The text is not valid EDN.
    """
    tokens = _Tokenizer(text)
    while (token := tokens.next()) is not None:
        if token.kind == "open" and token.text in ("[", "("):
            while (item_token := tokens.next()) is not None and item_token.kind != "close":
                yield from _parse_form(tokens, item_token)
            _check_closing_delimiter(token, item_token)
        else:
            yield from _parse_form(tokens, token)


def _parse_form(tokens: _Tokenizer, token: _Token) -> Iterator[EdnForm]:
    if token.kind == "discard":
        _parse_value(tokens, _next_value_token(tokens, token, 0), 0)
    else:
        yield EdnForm(token.line, _parse_value(tokens, token, 0))


class _Tokenizer:
    """Splits EDN text into tokens, skipping whitespace and comments and counting lines."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._offset = 0
        self._line = 1

    def next(self) -> _Token | None:
        while self._offset < len(self._text):
            match = TOKEN_PATTERN.match(self._text, self._offset)
            if match is None:
                raise HistoryError(self._line, f"invalid EDN: {self._text[self._offset : self._offset + 20]!r}")
            line = self._line
            lexeme = match.group()
            self._offset = match.end()
            self._line += lexeme.count("\n")
            kind = match.lastgroup
            assert kind is not None
            if kind != "space":
                return _Token(kind, match.group(kind), line)
        return None


def _next_value_token(tokens: _Tokenizer, token: _Token, depth: int) -> _Token:
    """Return the first token of the next value, skipping values that are discarded with `#_`."""
    next_token = tokens.next()
    pending_discards = 0
    while next_token is not None and (pending_discards or next_token.kind == "discard"):
        if next_token.kind == "discard":
            pending_discards += 1
        else:
            _parse_value(tokens, next_token, depth + 1)
            pending_discards -= 1
        next_token = tokens.next()
    if next_token is None:
        raise HistoryError(token.line, f"unexpected end of input after {token.text}")
    return next_token


def _check_closing_delimiter(opening: _Token, closing: _Token | None) -> None:
    if closing is None:
        raise HistoryError(opening.line, f"{opening.text} is never closed")
    if closing.text != CLOSING_DELIMITERS[opening.text]:
        raise HistoryError(closing.line, f"{closing.text} does not match the {opening.text} on line {opening.line}")


def _parse_value(tokens: _Tokenizer, token: _Token, depth: int) -> JsonValue:
    if depth > MAX_NESTING_DEPTH:
        raise HistoryError(token.line, f"nested more than {MAX_NESTING_DEPTH} levels deep")
    match token.kind:
        case "open":
            return _parse_collection(tokens, token, depth)
        case "tag":
            return _parse_value(tokens, _next_value_token(tokens, token, depth), depth + 1)
        case "metadata":
            _parse_value(tokens, _next_value_token(tokens, token, depth), depth + 1)
            return _parse_value(tokens, _next_value_token(tokens, token, depth), depth + 1)
        case "namespace":
            return _parse_namespaced_map(tokens, token, depth)
        case "string":
            return _unescape(token.text, token.line)
        case "character":
            return _parse_character(token)
        case "symbolic" if token.text in SYMBOLIC_VALUES:
            return token.text
        case "atom":
            return _parse_atom(token)
    raise HistoryError(token.line, f"unexpected {token.text}")


def _parse_collection(tokens: _Tokenizer, opening: _Token, depth: int) -> JsonValue:
    items: list[JsonValue] = []
    while (token := tokens.next()) is not None and token.kind != "close":
        if token.kind == "discard":
            _parse_value(tokens, _next_value_token(tokens, token, depth), depth + 1)
        else:
            items.append(_parse_value(tokens, token, depth + 1))
    _check_closing_delimiter(opening, token)
    if opening.text == "#{":
        return sorted(items, key=_canonical_json)
    if opening.text != "{":
        return items
    if len(items) % 2:
        raise HistoryError(opening.line, "the last key of a map has no value")
    mapping: dict[str, JsonValue] = {}
    for key, value in zip(*[iter(items)] * 2, strict=True):
        name = key if isinstance(key, str) else f"#{_canonical_json(key)}"
        if name in mapping:
            raise HistoryError(opening.line, f"duplicate map key {name}")
        mapping[name] = value
    return mapping


def _canonical_json(value: JsonValue) -> str:
    """Serialize `value` so that the result does not depend on the order of map keys."""
    return json.dumps(value, sort_keys=True)


def _parse_namespaced_map(tokens: _Tokenizer, token: _Token, depth: int) -> JsonValue:
    """Parse a namespaced map. For example, `#:a{:b 1, :_/c 2, :d/e 3}` means `{:a/b 1, :c 2, :d/e 3}`."""
    value = _parse_value(tokens, _next_value_token(tokens, token, depth), depth + 1)
    if not isinstance(value, Mapping):
        raise HistoryError(token.line, f"{token.text} is not followed by a map")

    def qualify(key: str) -> str:
        if key.startswith(":_/"):
            return f":{key[3:]}"
        return f"{token.text[1:]}/{key[1:]}" if key.startswith(":") and "/" not in key else key

    return {qualify(key): item for key, item in value.items()}


def _parse_atom(token: _Token) -> JsonValue:
    text = token.text
    match text:
        case "nil":
            return None
        case "true" | "false":
            return text == "true"
    number = NUMBER_PATTERN.fullmatch(text)
    if number is None:
        return text
    digits = text.rstrip("NM")
    if len(digits) > MAX_DIGITS:
        raise HistoryError(token.line, f"number has more than {MAX_DIGITS} digits")
    if not number["fraction"] and not number["exponent"]:
        return int(digits)
    if text.endswith("M"):
        return _parse_decimal(digits, token.line)
    if not math.isfinite(float(digits)):
        raise HistoryError(token.line, f"{digits} is out of range")
    return float(digits)


def _parse_decimal(digits: str, line: int) -> JsonValue:
    """Return an int or float if one represents the decimal exactly, and otherwise a normalized string."""
    try:
        value = Decimal(digits)
    except InvalidOperation as error:
        raise HistoryError(line, f"{digits} is out of range") from error
    sign, coefficient, exponent = value.as_tuple()
    assert isinstance(exponent, int)
    while len(coefficient) > 1 and coefficient[-1] == 0:
        coefficient, exponent = coefficient[:-1], exponent + 1
    if value == 0 or 0 <= exponent <= MAX_DIGITS:
        return int(value)
    nearest = float(value)
    return nearest if Decimal(nearest) == value else f"{Decimal((sign, coefficient, exponent))}M"


def _parse_character(token: _Token) -> str:
    name = token.text[1:]
    if CODE_POINT_PATTERN.fullmatch(name):
        return _unescape(token.text, token.line)
    return NAMED_CHARACTERS.get(name, name)


def _unescape(escaped: str, line: int) -> str:
    def replacement(match: re.Match[str]) -> str:
        escape = match[1]
        if len(escape) == 5:
            return chr(int(escape[1:], 16))
        if escape not in ESCAPES:
            raise HistoryError(line, f"unknown escape sequence {match[0]!r} in string")
        return ESCAPES[escape]

    text = ESCAPE_PATTERN.sub(replacement, escaped)
    try:
        # Java writes characters outside the Basic Multilingual Plane as a surrogate pair of two escapes.
        return text.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError as error:
        raise HistoryError(line, "unpaired surrogate in string") from error

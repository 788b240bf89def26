"""Parses version 1 of the HashiCorp Configuration Language (HCL) and its JSON form, which Consul uses.

HCL 1 has no expressions, and makes no difference between attributes and blocks. A document is a list of items, each
with one or more keys and a value. Keys may repeat, so the result is never a `dict`. These two give the same `Item`:

    service "web" { port = 80 }          {"service": {"web": {"port": 80}}}

HashiCorp's parser accepts some malformed documents by skipping a part of them. For example, it stops at the first
missing comma in JSON. This parser refuses those. It needs time in proportion to the length of the document.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias

from quorate.common.runtime.steps import Steps

MAX_DEPTH: Final = 32
"""The limit for nested objects and lists."""

Value: TypeAlias = "str | int | float | bool | list[Value] | Object"
Object: TypeAlias = "tuple[Item, ...]"

_NUMBER: Final = r"(?P<number>-?0[xX][0-9a-fA-F]+|(?:-?[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)"
_COMMON: Final = rf'(?P<space>[ \t\r\n]+)|(?P<symbol>[][{{}},=:])|(?P<string>")|(?P<word>[^\W\d][\w.-]*)|{_NUMBER}'
_JSON_TOKEN: Final = re.compile(_COMMON)
_HCL_TOKEN: Final = re.compile(
    rf"{_COMMON}|(?P<comment>(?:#|//).*|/\*(?s:.*?)\*/)"
    r"|(?P<heredoc><<(?P<dash>-)?(?P<anchor>\w++)\n(?P<lines>(?:.*+\n)*?)(?P<indent>[ \t]*+)(?P=anchor)\r*\n)"
)
_STRING_PART: Final = re.compile(
    r'[^"\\\n${}]+|\\(?:[abfnrtv\\"]|[0-3][0-7]{2}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U000[0-9a-fA-F]{5}|U0010[0-9a-fA-F]{4})'
    r'|\$\{?|["\n{}]'
)
_SURROGATE_PAIR: Final = re.compile(r"\\u(d[89ab][0-9a-f]{2})\\u(d[c-f][0-9a-f]{2})", re.IGNORECASE)
_ESCAPES: Final = MappingProxyType(dict(zip('abfnrtv\\"', b'\a\b\f\n\r\t\v\\"', strict=True)))


class Item(NamedTuple):
    """An attribute or a block. A block's labels are its further keys."""

    keys: tuple[str, ...]
    value: Value
    line: int


class HclError(ValueError):
    """A document is malformed, or does not have the structure that its reader expects."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")


def parse(source: str) -> Steps[Object]:
    """Return the items of a document, which is JSON if it begins with a brace. Raises `HclError`."""
    if (position := source.find("\0")) >= 0:
        raise HclError(source.count("\n", 0, position) + 1, "unexpected null character")
    is_json = source.lstrip().startswith("{")
    tokens = yield from _tokenize(source.replace("\r\n", "\n"), is_json)
    parser = _Parser(tokens, is_json)
    return (yield from parser.json_document() if is_json else parser.items(0))


class _Token(NamedTuple):
    kind: str
    """The symbol itself, or "word", "string", "literal" or "end"."""
    value: str | int | float | bool
    line: int


def _tokenize(source: str, is_json: bool) -> Steps[list[_Token]]:
    pattern = _JSON_TOKEN if is_json else _HCL_TOKEN
    tokens: list[_Token] = []
    position, line = 0, 1
    while position < len(source):
        if (match := pattern.match(source, position)) is None:
            opened = {"/*": "comment", "<<": "heredoc"}.get("" if is_json else source[position : position + 2])
            raise HclError(line, f"the {opened} does not end" if opened else f"unexpected {source[position]!r}")
        text, end = match[0], match.end()
        match match.lastgroup:
            case "symbol":
                tokens.append(_Token(text, text, line))
            case "string":
                text, end = yield from _read_string(source, end, line, is_json)
                tokens.append(_Token("string", text, line))
            case "word" if text in ("true", "false"):
                tokens.append(_Token("literal", text == "true", line))
            case "word" if is_json and text == "null":
                tokens.append(_Token("literal", "", line))
            case "word":
                tokens.append(_Token("word", text, line))
            case "number":
                tokens.append(_Token("literal", _to_number(text, line), line))
            case "heredoc":
                tokens.append(_Token("literal", _heredoc_text(match), line))
        line += source.count("\n", position, end)
        position = end
        yield 1
    tokens.append(_Token("end", "", line))
    return tokens


def _read_string(source: str, position: int, line: int, is_json: bool) -> Steps[tuple[str, int]]:
    """Return the text of the string that continues at `position`, and the position after it.

    In HCL, the text between `${` and its closing brace stays as it is, and may contain quotes and line breaks.
    """
    data, open_braces = bytearray(), 0
    while match := _SURROGATE_PAIR.match(source, position) or _STRING_PART.match(source, position):
        part, position = match[0], match.end()
        if open_braces or (part == "${" and not is_json):
            open_braces += part.endswith("{") - (part == "}")
            data += part.encode()
        elif part == '"':
            try:
                return data.decode(), position
            except UnicodeDecodeError:
                raise HclError(line, "the escape sequences of the string are not valid UTF-8") from None
        elif part == "\n":
            raise HclError(line, "the string does not end")
        else:
            data += _unescape(part) if part[0] == "\\" else part.encode()
        yield 1
    escape = source[position : position + 2]
    raise HclError(line, f"invalid escape sequence {escape}" if escape else "the string does not end")


def _unescape(escape: str) -> bytes:
    if escape[1] in _ESCAPES:
        return bytes([_ESCAPES[escape[1]]])
    if pair := _SURROGATE_PAIR.match(escape):
        return bytes.fromhex(pair[1] + pair[2]).decode("utf-16-be").encode()
    if escape[1] in "uU":
        return chr(int(escape[2:], 16)).encode(errors="surrogatepass")
    return bytes([int(escape[2:], 16) if escape[1] == "x" else int(escape[1:], 8)])


def _to_number(text: str, line: int) -> int | float:
    digits = text.removeprefix("-").lower()
    try:
        if digits.startswith("0x"):
            return int(text, 16)
        return int(text, 8 if digits[0] == "0" else 10) if digits.isdigit() else float(text)
    except ValueError:
        raise HclError(line, f"invalid number {text[:40]}") from None


def _heredoc_text(match: re.Match[str]) -> str:
    """Return the text of a heredoc. `<<-` removes the indentation of the closing line, if all lines have it."""
    text, indent = match["lines"], match["indent"]
    if not match["dash"]:
        return text + indent
    lines = text.split("\n")[:-1]
    if not all(line.startswith(indent) for line in lines):
        return text
    return "".join(line.removeprefix(indent) + "\n" for line in lines)


class _Parser:
    """Builds items from tokens by recursive descent."""

    def __init__(self, tokens: list[_Token], is_json: bool) -> None:
        self._tokens = tokens[::-1]
        self._is_json = is_json

    def _take(self, *kinds: str) -> _Token | None:
        """Consume the next token if it is of one of these kinds. The end of the document is never consumed."""
        token = self._tokens[-1]
        if token.kind not in kinds:
            return None
        return token if token.kind == "end" else self._tokens.pop()

    def _error(self, expected: str) -> HclError:
        kind, value, line = self._tokens[-1]
        return HclError(line, f"expected {expected}, found {'the end' if kind == 'end' else repr(str(value)[:40])}")

    def json_document(self) -> Steps[Object]:
        self._take("{")
        items = yield from self.items(1)
        while self._take("}", "]", ","):  # HCL 1 ignores whatever follows the document. These cannot mean anything.
            yield 1
        if not self._take("end"):
            raise self._error("the end of the document")
        return (yield from _flatten(items))

    def items(self, depth: int) -> Steps[Object]:
        """Parse the items of an object and its closing brace, or those of an HCL document if `depth` is 0."""
        closers = ("}", "end") if self._is_json else ("}",) if depth else ("end",)
        key_kinds = ("string",) if self._is_json else ("string", "word")
        items = []
        while not self._take(*closers):
            keys, line = [], self._tokens[-1].line
            while key := self._take(*key_kinds):
                keys.append(str(key.value))
                yield 1
            if not keys:
                raise self._error("a name or '}'" if depth else "a name")
            if self._is_json:
                if len(keys) > 1 or not self._take(":"):
                    raise self._error("one name and ':'")
            elif self._tokens[-1].kind != "{" and not (len(keys) == 1 and self._take("=")):
                raise self._error("'{' or '='" if len(keys) == 1 else "'{'")
            items.append(Item(tuple(keys), (yield from self._value(depth)), line))
            if not self._take(",") and self._is_json and self._tokens[-1].kind not in closers:
                raise self._error("',' or '}'")
        return tuple(items)

    def _value(self, depth: int) -> Steps[Value]:
        yield 1
        if (token := self._take("string", "literal", "{", "[")) is None:
            raise self._error("a quoted string, a number, true, false, '[' or '{'")
        if token.kind in ("string", "literal"):
            return token.value
        if depth == MAX_DEPTH:
            raise HclError(token.line, f"objects and lists may be nested at most {MAX_DEPTH} deep")
        return (yield from self.items(depth + 1) if token.kind == "{" else self._elements(depth + 1))

    def _elements(self, depth: int) -> Steps[list[Value]]:
        """Parse the elements of a list and its closing bracket. HCL 1 allows extra commas, and needs few."""
        elements: list[Value] = []
        while not self._take("]"):
            yield 1
            if self._take(","):
                continue
            elements.append((yield from self._value(depth)))
            if not (self._is_json or isinstance(elements[-1], list) or self._tokens[-1].kind in (",", "]")):
                raise self._error("',' or ']'")
        return elements


def _flatten(items: Object) -> Steps[Object]:
    """Turn JSON's objects of objects into blocks with labels, and its lists of objects into repeated blocks."""
    result, pending = [], list(reversed(items))
    while pending:
        item = pending.pop()
        children = list(_children(item))
        if children and all(isinstance(child.value, tuple) for child in children):
            pending += reversed(children)
        else:
            result.append(item._replace(value=(yield from _flatten_value(item.value))))
        yield 1 + len(children)
    return tuple(result)


def _children(item: Item) -> Iterator[Item]:
    if isinstance(item.value, tuple):
        yield from (Item(item.keys + child.keys, child.value, child.line) for child in item.value)
    elif isinstance(item.value, list):
        yield from (Item(item.keys, element, item.line) for element in item.value)


def _flatten_value(value: Value) -> Steps[Value]:
    if not isinstance(value, list):
        return (yield from _flatten(value)) if isinstance(value, tuple) else value
    elements = []
    for element in value:
        elements.append((yield from _flatten_value(element)))
        yield 1
    return elements

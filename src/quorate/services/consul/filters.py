"""Filter expressions: the `filter` parameter of the endpoints that return lists.

    expression = conjunction {"or" conjunction}
    conjunction = term {"and" term}
    term = "not" term | "(" expression ")" | match
    match = selector ("==" | "!=") value | selector "is" ["not"] "empty" | value ["not"] "in" selector
          | selector ["not"] ("contains" | "matches") value
    selector = name {"." name | "[" string "]"}

An expression is checked against the *schema* of the endpoint's items before any item is seen, so a misspelled selector
is an error even if the list is empty. A selector that passes through a list matches if any element does.

Compiling a filter and testing one item each take at most a few milliseconds, so that they can be steps of a job.
Regular expressions run on RE2, which has the syntax that Consul accepts and needs time linear in the input. Python's
`re` would let one request stall the node for hours, so it is no fallback where the optional google-re2 is missing.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, Final, TypeAlias

MAX_LENGTH: Final = 4096
MAX_TERMS: Final = 64
"""This counts matches, negations and parentheses, so it also bounds the depth of recursion."""
MAX_REGEX_INSTRUCTIONS: Final = 1000
"""The total size of the compiled regular expressions of one filter."""
MAX_REGEX_COMPLEXITY: Final = 1200
"""The limit for `_complexity`, summed over one filter. RE2 checks a program's size only after it has expanded the
pattern, which takes 400 ms for 4 KB of Unicode classes.
"""
MAX_ITEM_WORK: Final = 1_000_000
"""The work of testing one item, where a unit is one byte times one instruction. At worst, that takes about 10 ms."""
_ELEMENT_WORK: Final = 25
"""The work of visiting one element of a list."""
_SEARCH_WORK: Final = 200
"""The fixed work of calling RE2."""

Predicate: TypeAlias = Callable[[Any], bool]
Schema: TypeAlias = type | list["Schema"] | Mapping[str, "Schema"]
"""`str`, `int` or `bool`; a list with the schema of its elements; or the fields of an object. The field `ANY_KEY` makes
the object a map.
"""
ANY_KEY: Final = "*"


def _strings(names: str) -> dict[str, Schema]:
    return dict.fromkeys(names.split(), str)


_STRING_MAP: Final[Schema] = MappingProxyType({ANY_KEY: str})
_PROXY: Final[Schema] = MappingProxyType(
    {
        **_strings("DestinationServiceName DestinationServiceID LocalServiceAddress Mode"),
        "LocalServicePort": int,
        "MeshGateway": {"Mode": str},
        "Upstreams": [
            _strings("DestinationType DestinationNamespace DestinationName Datacenter LocalBindAddress")
            | {"LocalBindPort": int, "MeshGateway": {"Mode": str}}
        ],
    }
)
_SERVICE_FIELDS: Final[Mapping[str, Schema]] = MappingProxyType(
    {
        **_strings("Kind ID Address SocketPath"),
        "Tags": [str],
        "Meta": _STRING_MAP,
        "Port": int,
        "TaggedAddresses": {ANY_KEY: {"Address": str, "Port": int}},
        "Weights": {"Passing": int, "Warning": int},
        "EnableTagOverride": bool,
        "Proxy": _PROXY,
        "Connect": {"Native": bool},
    }
)
_NODE_FIELDS: Final[Mapping[str, Schema]] = MappingProxyType(
    {**_strings("ID Node Address Datacenter"), "TaggedAddresses": _STRING_MAP}
)

NODE: Final[Schema] = MappingProxyType({**_NODE_FIELDS, "Meta": _STRING_MAP})
SERVICE: Final[Schema] = MappingProxyType({**_SERVICE_FIELDS, **_strings("Service PeerName")})
CHECK: Final[Schema] = MappingProxyType(
    {
        **_strings("Node CheckID Name Status Notes Output ServiceID ServiceName Type Interval Timeout"),
        "ExposedPort": int,
        "ServiceTags": [str],
    }
)
CATALOG_SERVICE: Final[Schema] = MappingProxyType(
    {
        **_NODE_FIELDS,
        "NodeMeta": _STRING_MAP,
        "ServiceName": str,
        **{f"Service{name}": schema for name, schema in _SERVICE_FIELDS.items()},
    }
)
SERVICE_HEALTH: Final[Schema] = MappingProxyType({"Node": NODE, "Service": SERVICE, "Checks": [CHECK]})
SCHEMAS: Final[Mapping[str, Schema]] = MappingProxyType(
    {
        "/v1/agent/checks": CHECK,
        "/v1/agent/members": {**_strings("Name Addr"), "Tags": _STRING_MAP, "Port": int, "Status": int},
        "/v1/agent/services": SERVICE,
        "/v1/catalog/connect/": CATALOG_SERVICE,
        "/v1/catalog/node/": SERVICE,
        "/v1/catalog/node-services/": SERVICE,
        "/v1/catalog/nodes": NODE,
        "/v1/catalog/service/": CATALOG_SERVICE,
        "/v1/catalog/services": CATALOG_SERVICE,
        "/v1/health/checks/": CHECK,
        "/v1/health/node/": CHECK,
        "/v1/health/service/": SERVICE_HEALTH,
        "/v1/health/state/": CHECK,
    }
)
"""The schema of the items of each route that supports filters."""

_TOKEN: Final = re.compile(
    r"""[ \t\r\n]*(==|!=|[().\[\]]|"(?:[^"\\]|\\.)*"|`[^`]*`|[A-Za-z]\w*|-?(?:0|[1-9]\d*)(?:\.\d+)?(?![\w.]))""",
    re.ASCII,
)
_COSTLY_SYNTAX: Final = re.compile(r"(\\[pP])|\\x\{|\\.|\{(?:[0-9]+,)?([0-9]+),?\}|([?*+])", re.DOTALL)
"""Matches a Unicode class, another escape sequence, the upper bound of a repetition, or a quantifier."""
_OPERATOR_NAMES: Final = MappingProxyType(
    {
        "==": ("Equal", "Not Equal"),
        "in": ("In", "Not In"),
        "empty": ("Is Empty", "Is Not Empty"),
        "matches": ("Matches", "Not Matches"),
    }
)
_BOOLEANS: Final = dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True) | dict.fromkeys(
    ("0", "f", "F", "false", "False", "FALSE"), False
)


class FilterError(ValueError):
    """The expression is invalid or too large."""


def compile_filter(expression: str, schema: Schema) -> Predicate:
    """Return a function that tells whether a JSON-shaped item satisfies `expression`.

    Raises:
        FilterError: The expression is malformed, exceeds a limit, or does not fit `schema`. The returned function
            raises it for an item that is too large for the expression.
    """
    if len(expression) > MAX_LENGTH:
        raise FilterError(f"the expression has {len(expression)} characters, and the limit is {MAX_LENGTH}")
    parser = _Parser(_tokenize(expression), schema)
    predicate = parser.expression()
    parser.expect("")

    def matches(item: Any) -> bool:
        parser.item_work = 0
        return predicate(item)

    return matches


def _tokenize(expression: str) -> list[str]:
    tokens, position, end = [], 0, len(expression.rstrip(" \t\r\n"))
    while position < end:
        match = _TOKEN.match(expression, position)
        if match is None:
            raise FilterError(f"no match found at offset {position}; put values in double quotes")
        tokens.append(match[1])
        position = match.end()
    return tokens


class _Parser:
    """A recursive descent parser with one method for each rule of the grammar."""

    def __init__(self, tokens: list[str], schema: Schema) -> None:
        self._tokens = ["", *reversed(tokens)]
        """The remaining tokens, with the next one last. The empty token marks the end."""
        self._schema = schema
        self._terms = 0
        self._regex_instructions = 0
        self._regex_complexity = 0
        self.item_work = 0
        """The work that was spent on the item that is being tested."""

    def _charge(self, work: int) -> None:
        self.item_work += work
        if self.item_work > MAX_ITEM_WORK:
            raise FilterError("an item is too large for this expression; use fewer terms or simpler patterns")

    def _accept(self, token: str) -> bool:
        if self._tokens[-1] != token:
            return False
        self._tokens.pop()
        return True

    def _unexpected(self, expected: str) -> FilterError:
        return FilterError(f"no match found, expected {expected} but got {self._tokens[-1] or 'EOF'}")

    def expect(self, token: str) -> None:
        if not self._accept(token):
            raise self._unexpected(f'"{token}"' if token else '"and", "or" or EOF')

    def expression(self) -> Predicate:
        parts = [self._conjunction()]
        while self._accept("or"):
            parts.append(self._conjunction())
        return parts[0] if len(parts) == 1 else lambda item: any(part(item) for part in parts)

    def _conjunction(self) -> Predicate:
        parts = [self._term()]
        while self._accept("and"):
            parts.append(self._term())
        return parts[0] if len(parts) == 1 else lambda item: all(part(item) for part in parts)

    def _term(self) -> Predicate:
        self._terms += 1
        if self._terms > MAX_TERMS:
            raise FilterError(f"the expression has more than {MAX_TERMS} terms")
        if self._accept("not"):
            negated = self._term()
            return lambda item: not negated(item)
        if self._accept("("):
            inner = self.expression()
            self.expect(")")
            return inner
        return self._match()

    def _match(self) -> Predicate:
        is_selector = self._tokens[-1][:1].isalpha()
        left = self._selector() if is_selector else [self._value()]
        is_negated = self._accept("not")
        if self._accept("in"):
            return self._bind(self._selector(), "in", is_negated, ".".join(left))
        if not is_selector:
            raise self._unexpected('"in" or "not in"')
        if self._accept("contains"):
            return self._bind(left, "in", is_negated, self._value())
        if self._accept("matches"):
            return self._bind(left, "matches", is_negated, self._value())
        if not is_negated:
            if self._tokens[-1] in ("==", "!="):
                is_negated = self._tokens.pop() == "!="
                return self._bind(left, "==", is_negated, self._value())
            if self._accept("is"):
                is_negated = self._accept("not")
                self.expect("empty")
                return self._bind(left, "empty", is_negated, "")
        raise self._unexpected("an operator")

    def _selector(self) -> list[str]:
        path = [self._name()]
        while self._tokens[-1] in (".", "["):
            if self._tokens.pop() == ".":
                path.append(self._name())
            else:
                path.append(self._string())
                self.expect("]")
        return path

    def _name(self) -> str:
        if not self._tokens[-1][:1].isalpha():
            raise self._unexpected("a name")
        return self._tokens.pop()

    def _string(self) -> str:
        if self._tokens[-1].startswith("`"):
            return self._tokens.pop()[1:-1]
        if not self._tokens[-1].startswith('"'):
            raise self._unexpected("a string")
        try:
            text: str = json.loads(self._tokens.pop(), strict=False)
            text.encode()  # This rejects unpaired surrogates.
        except ValueError:
            raise FilterError("invalid escape sequence in a string; backticks quote without escapes") from None
        return text

    def _value(self) -> str:
        first = self._tokens[-1][:1]
        if first.isalpha():
            return ".".join(self._selector())
        return self._tokens.pop() if first.isdigit() or first == "-" else self._string()

    def _bind(self, path: list[str], operator: str, is_negated: bool, value: str) -> Predicate:
        """Check a match against the schema, and return its predicate."""
        selector = ".".join(path)
        # Consul treats a missing map key as unequal to everything, but as matching every regular expression.
        if_missing = operator == "matches" or is_negated != (operator == "empty")

        def descend(schema: Schema, rest: list[str]) -> Predicate:
            if not rest:
                test = self._test(schema, selector, operator, value)
                if test is None:
                    name = _OPERATOR_NAMES[operator][is_negated]
                    raise FilterError(f'Invalid match operator "{name}" for selector "{selector}"')
                return (lambda field: not test(field)) if is_negated else test
            if isinstance(schema, list):
                return partial(self._matches_any, descend(schema[0], rest))
            key = rest[0]
            if isinstance(schema, type) or not (ANY_KEY in schema or key in schema):
                raise FilterError(f'Selector "{selector}" is not valid')
            if ANY_KEY in schema:
                entry = descend(schema[ANY_KEY], rest[1:])
                return lambda entries: entry(entries[key]) if entries and key in entries else if_missing
            inner = descend(schema[key], rest[1:])
            return lambda fields: inner(fields.get(key) if fields else None)

        return descend(self._schema, path)

    def _matches_any(self, test: Predicate, elements: Collection[Any] | None) -> bool:
        self._charge(_ELEMENT_WORK * len(elements or ()))
        return any(map(test, elements or ()))

    def _contains(self, value: str, field: Collection[str]) -> bool:
        self._charge(len(field) // 4 if isinstance(field, str) else len(field))
        return value in field

    def _test(self, schema: Schema, selector: str, operator: str, value: str) -> Predicate | None:
        """Return the test of a field, which is None in an item that omits it, or None if the operator does not fit."""
        is_map = isinstance(schema, Mapping) and ANY_KEY in schema
        if operator == "empty" and (is_map or isinstance(schema, list)):
            return lambda field: not field
        if operator == "in" and (is_map or schema in (str, [str])):
            return lambda field: self._contains(value, field or ("" if schema is str else ()))
        if operator == "matches" and schema is str:
            return self._regex_test(value)
        if operator == "==" and isinstance(schema, type):
            expected, zero = _coerce(value, schema, selector), schema()
            return lambda field: bool((field or zero) == expected)
        return None

    def _regex_test(self, pattern: str) -> Predicate:
        self._regex_complexity += _complexity(pattern)
        regex = _compile_regex(pattern, self._regex_complexity)
        size = regex.programsize
        self._regex_instructions += size
        if self._regex_instructions > MAX_REGEX_INSTRUCTIONS:
            raise FilterError(f"the regular expressions need more than {MAX_REGEX_INSTRUCTIONS} instructions")

        def test(field: str | None) -> bool:
            text = (field or "").encode(errors="replace")
            self._charge(_SEARCH_WORK + len(text) * size)
            return regex.search(text) is not None

        return test


def compile_pattern(pattern: str) -> Callable[[str], bool]:
    """Return a function that tells whether a text contains a match of a client's regular expression.

    Raises:
        FilterError: The pattern is malformed or too large. The returned function raises it if a text is too long.
    """
    if re.fullmatch(r"[\w-]*", pattern, re.ASCII):  # `consul event -service=web` must work without google-re2.
        return lambda text: pattern in text
    regex = _compile_regex(pattern, _complexity(pattern))
    max_bytes = MAX_ITEM_WORK // regex.programsize

    def search(text: str) -> bool:
        if len(data := text.encode()) > max_bytes:
            raise FilterError(f"a text of {len(data)} bytes is too long for this pattern; use a simpler one")
        return regex.search(data) is not None

    return search


def _complexity(pattern: str) -> int:
    """Estimate the time that compiling a pattern takes, in units of about four microseconds."""
    return sum(
        100 if unicode_class else int(repetitions[:9] or len(quantifier))
        for unicode_class, repetitions, quantifier in _COSTLY_SYNTAX.findall(pattern)
    )


def _compile_regex(pattern: str, total_complexity: int) -> Any:
    if total_complexity > MAX_REGEX_COMPLEXITY:
        raise FilterError("the regular expressions are too large; use fewer repetitions and Unicode classes")
    try:
        import re2
    except ImportError:
        raise FilterError(
            "regular expressions need google-re2, which this server or agent lacks: pip install 'quorate-cluster[re2]'"
        ) from None

    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.max_mem = 128 * 1024
    try:
        return re2.compile(pattern.encode(errors="replace"), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error
        raise FilterError(f'Failed to compile regular expression "{pattern}": {reason}') from None


def _coerce(value: str, kind: type, selector: str) -> object:
    try:
        return _BOOLEANS[value] if kind is bool else int(value, 0) if kind is int else value
    except KeyError, ValueError:
        function = "ParseBool" if kind is bool else "ParseInt"
        raise FilterError(
            f'Failed to coerce value "{value}" for selector "{selector}": '
            f'strconv.{function}: parsing "{value}": invalid syntax'
        ) from None

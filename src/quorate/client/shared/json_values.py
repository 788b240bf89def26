"""Decodes the JSON values that live configuration and service discovery cache, and copies them for callers.

Any etcd client can write these values, so decoding must fail in only one way, whatever the bytes are.
"""

from __future__ import annotations

import json
from math import isfinite
from typing import Any, Final

MAX_DEPTH: Final = 100
"""A deeper value could be decoded, and still exceed the recursion limit when a caller copies or compares it."""


def decode_json(data: bytes, *, allow_infinity: bool = False) -> Any:
    """Return the decoded value. `allow_infinity` accepts `Infinity` and `-Infinity`, which are not JSON.

    Raises:
        ValueError: The data is not JSON, is nested more than `MAX_DEPTH` deep, or has a number that is out of range.
    """
    try:
        parse_constant = _infinity if allow_infinity else _finite_float
        value = json.loads(data, parse_float=_finite_float, parse_constant=parse_constant)
    except RecursionError:
        pass
    else:
        level = [value]
        for _ in range(MAX_DEPTH + 1):
            containers = [each.values() if type(each) is dict else each for each in level if type(each) in (dict, list)]
            if not containers:
                return value
            level = [item for container in containers for item in container]
    raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")


def _finite_float(text: str) -> float:
    if not isfinite(number := float(text)):
        raise ValueError(f"{text:.30} is not a finite number")
    return number


def _infinity(text: str) -> float:
    if text == "NaN":  # It would pass a validator such as `if x < 0 or x > 100: raise`.
        raise ValueError("NaN is not a number")
    return float(text)


def copy_containers(value: Any) -> Any:
    """Return a copy that shares no dict, list or set with `value`. Other objects keep their identity."""
    kind = type(value)
    if kind is dict:
        return {name: copy_containers(item) for name, item in value.items()}
    if kind in (list, tuple, set):
        return kind([copy_containers(item) for item in value])
    return value

"""Tests that infinity and NaN, which JSON cannot represent, never become None."""

from __future__ import annotations

import json
from collections import OrderedDict
from dataclasses import dataclass
from math import inf, nan
from typing import Any

import msgspec
import pytest

import quorate
from quorate.net.wire.job_records import JobRecord
from quorate.objects.model.deferred_calls import encode_call
from quorate.objects.model.errors import problem_from_exception
from quorate.objects.model.reflection import object_type_of
from quorate.values.type_codecs import SerializationError


@dataclass
class Reading:
    value: float | None


@dataclass
class Estimate(Reading):
    pass


class Gauge(quorate.Object):
    history: dict[str, float | None] = {}  # noqa: RUF012
    last: Reading | None = None

    def echo(self, value: Any) -> Any: ...

    def limit(self, value: float | None) -> float | None: ...


@pytest.mark.parametrize(
    ("method", "value"),
    [
        ("limit", inf),
        ("limit", nan),
        ("echo", -inf),
        ("echo", {"a": (Reading(nan),)}),
        ("echo", Gauge(last=Reading(inf))),
    ],
)
def test_result_is_refused(method: str, value: Any) -> None:
    with pytest.raises(TypeError, match="infinity or NaN"):
        object_type_of(Gauge).methods[method].encode_result(value)


def test_values_that_only_resemble_infinity_are_accepted() -> None:
    value = [None, "NaN", {1.5: 1 << 70}, msgspec.Raw(b"null"), Gauge(), b"\xff", {1.5}]
    assert json.loads(object_type_of(Gauge).methods["echo"].encode_result(value))[:2] == [None, "NaN"]


def test_argument_and_request_body_are_refused() -> None:
    with pytest.raises(quorate.InvalidCommand, match="infinity or NaN"):
        encode_call(Gauge.limit, "a", (inf,), {})
    with pytest.raises(TypeError, match="infinity or NaN"):
        Gauge(key="a").later().post("https://example.com/", {"limit": nan})


@pytest.mark.parametrize("fields", [{"history": OrderedDict(a=inf)}, {"last": Estimate(nan)}])
def test_state_is_refused_inside_a_subclass(fields: dict[str, Any]) -> None:
    with pytest.raises(SerializationError, match="infinite or NaN"):
        object_type_of(Gauge).encode_state(Gauge(**fields))


def test_error_treats_infinity_like_other_values_without_json() -> None:
    error = quorate.ObjectError(inf)
    vars(error)["limit"] = inf
    assert json.loads(problem_from_exception(error, "Gauge.limit").details) == {"arguments": ["inf"]}


def test_job_keeps_infinity_and_nan() -> None:
    assert str(JobRecord.decode(JobRecord([inf, nan, None]).encode()).value) == "[inf, nan, None]"

"""Tests how the calls and results of jobs are encoded, and the options of `activity` and `periodic` for jobs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cache
from types import FunctionType
from typing import Any

import pydantic
import pytest

import quorate
from quorate.objects.model.job_calls import decode_job_result, encode_job_call, job_options
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import JobSchedule


@dataclass
class Line:
    price: Decimal


class Customer(pydantic.BaseModel):
    born: date


@quorate.activity(name="shop.bill")
def bill(lines: list[Line], at: datetime, *, customer: Customer | None = None) -> tuple[list[Line], datetime, Customer]:
    assert customer is not None
    return lines, at, customer


@quorate.activity
def log_in(password: pydantic.SecretStr) -> None: ...


NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)


def test_arguments_and_results_keep_their_types() -> None:
    lines, customer = [Line(Decimal("9.90"))], Customer(born=date(1990, 5, 6))
    name, arguments, is_secret = encode_job_call(bill, (lines, NOON), {"customer": customer})
    assert (name, is_secret) == ("shop.bill", False)
    activity = UserCode([bill]).activities[name]
    args, kwargs = activity.decode_arguments(arguments, is_task=True)
    result = decode_job_result(bill, activity.encode_result(bill(*args, **kwargs), for_callback=True))
    assert result == (lines, NOON, customer) and str(result[0][0].price) == "9.90"
    with pytest.raises(ValueError, match="array"):
        decode_job_result(bill, b"5")


def test_secret_argument_is_stored_and_flagged() -> None:
    assert encode_job_call(log_in, (pydantic.SecretStr("pw"),), {}) == ("log_in", b'{"password":"pw"}', True)


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        (([],), {}, "missing a required argument: 'at'"),
        (([], NOON, None), {}, "too many positional"),
        (([], NOON), {"other": 1}, "unexpected keyword argument 'other'"),
        (([], 5), {}, r"Expected `datetime`, got `int` - at `\$.at`"),
        (([], NOON.date()), {}, r"\$.at"),
        (([Line(Decimal("NaN"))], NOON), {}, r"NaN.*\$.lines"),
        (([object()], NOON), {}, r"\$.lines"),
        (([], NOON), {"customer": Line(Decimal(1))}, r"\$.customer"),
    ],
)
def test_wrong_arguments_raise_type_error(args: Any, kwargs: Any, message: str) -> None:
    with pytest.raises(TypeError, match=f"^bill: .*{message}"):
        encode_job_call(bill, args, kwargs)


def test_text_is_not_decoded_as_base64() -> None:
    class Note(pydantic.BaseModel):
        text: bytes

    @dataclass
    class File:
        content: bytes

    def upload(data: Any) -> None: ...

    def encode(annotation: Any, value: Any) -> bytes:
        function = FunctionType(upload.__code__, {})
        function.__annotations__ = {"data": annotation}
        return encode_job_call(quorate.activity(function), (value,), {})[1]

    text: Any = "c0ffee00"
    for annotation, value in [(bytes, text), (list[bytes], [text]), (File, File(text)), (File, {"content": text})]:
        with pytest.raises(TypeError, match=r"decoded as base64.*\$.data"):
            encode(annotation, value)
    assert encode(bytes, b"abc") == b'{"data":"YWJj"}'
    assert encode(Note, {"text": text}) == b'{"data":{"text":"c0ffee00"}}'  # pydantic reads it as UTF-8


def test_only_an_activity_can_be_a_job() -> None:
    with pytest.raises(TypeError, match=r"'print' is not decorated with @quorate\.activity"):
        encode_job_call(print, (), {})
    with pytest.raises(TypeError, match="an activity must be a function"):
        encode_job_call(cache(bill), (), {})


def test_keep_result_takes_a_duration() -> None:
    @quorate.activity(keep_result=timedelta(hours=1))
    def kept() -> None: ...

    assert (job_options(kept).keep_result_s, job_options(bill).keep_result_s) == (3600, 0)
    invalid: list[Any] = [True, False, 0, -1, float("nan"), timedelta(days=400), "1h"]
    for value in invalid:
        with pytest.raises(ValueError, match="keep_result"):
            quorate.activity(keep_result=value)


def test_schedules_reach_the_catalogue() -> None:
    @quorate.periodic("@daily", arguments={"days": 1})
    @quorate.periodic("0 3 * * 1", queue="mail", timezone="Europe/Berlin", arguments={"days": 7}, name="weekly")
    @quorate.activity
    def report(days: int) -> None: ...

    assert UserCode([report, report]).catalogue.schedules == (
        JobSchedule("report", "report", "@daily", "UTC", "default", b'{"days":1}', False),
        JobSchedule("weekly", "report", "0 3 * * 1", "Europe/Berlin", "mail", b'{"days":7}', False),
    )
    with pytest.raises(TypeError, match="two schedules named 'report'"):
        UserCode([quorate.periodic("@hourly", arguments={"days": 0})(report)])


def test_invalid_schedules_are_refused() -> None:
    def report(days: int) -> None: ...

    invalid: dict[str, Any] = {"expression": "61 * * * *", "timezone": "Mars", "queue": "", "name": "a\nb"}
    for option, value in invalid.items():
        with pytest.raises(ValueError, match=r"cron expression|time zone|printable"):
            quorate.periodic(**{"expression": "@daily", option: value})
    with pytest.raises(TypeError, match=r"write @quorate\.periodic above"):
        quorate.periodic("@daily")(report)
    with pytest.raises(TypeError, match="missing a required argument: 'days'"):
        quorate.periodic("@daily")(quorate.activity(report))

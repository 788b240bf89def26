"""The three kinds of state and arguments, with the libraries that an application would encode them with."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec
import pydantic

from survey_app import DataclassCart, DictCart, Line, LineModel, ModelCart, make_lines
from survey_suite import jobs_app


class Payload(NamedTuple):
    """A kind of value, with the object class that stores it and the job that returns it."""

    name: str
    make: Callable[[int], Any]
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    cart: Any
    echo: Any
    count_path: str
    """The path of the number that `look_up` and `add_one` use, for PostgreSQL's jsonb functions."""


_MODELS = pydantic.TypeAdapter(list[LineModel])
DICT = Payload(
    "dict",
    lambda count: {f"item{number}": 1 for number in range(count)},
    msgspec.json.encode,
    msgspec.json.Decoder(dict[str, int]).decode,
    DictCart,
    jobs_app.echo_dict,
    "{item7}",
)
DATACLASSES = Payload(
    "dataclasses",
    partial(make_lines, Line),
    msgspec.json.encode,
    msgspec.json.Decoder(list[Line]).decode,
    DataclassCart,
    jobs_app.echo_dataclasses,
    "{7,count}",
)
MODELS = Payload(
    "pydantic",
    partial(make_lines, LineModel),
    _MODELS.dump_json,
    _MODELS.validate_json,
    ModelCart,
    jobs_app.echo_models,
    "{7,count}",
)
PAYLOADS = (DICT, DATACLASSES, MODELS)

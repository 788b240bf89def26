"""The functions that the worker of the survey runs. Each returns its argument."""

import quorate
from survey_app import Line, LineModel


@quorate.activity(keep_result=60)
def echo_dict(lines: dict[str, int]) -> dict[str, int]:
    return lines


@quorate.activity(keep_result=60)
def echo_dataclasses(lines: list[Line]) -> list[Line]:
    return lines


@quorate.activity(keep_result=60)
async def echo_models(lines: list[LineModel]) -> list[LineModel]:
    return lines

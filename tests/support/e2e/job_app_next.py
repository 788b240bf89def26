"""The next release of `job_app`, with a new function and a changed one."""

from __future__ import annotations

from decimal import Decimal

import quorate


@quorate.activity(keep_result=2)
def new_function() -> str:
    return "new"


@quorate.activity(keep_result=3600)
def add_tax(total: Decimal, country: str) -> int:
    return quorate.current_activity().attempt

"""Tasks for backend_checks.py. The test appends those of the guide."""

import os
from typing import Any

from django.tasks import task

import quorate

from .models import Order


class Declined(Exception):
    pass


@task  # type: ignore[untyped-decorator]
def echo(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


@task  # type: ignore[untyped-decorator]
async def create_order(customer: str) -> Any:
    return (await Order.objects.acreate(customer=customer)).id


@task  # type: ignore[untyped-decorator]
def fail(how: str) -> object:
    if how == "crash":
        os._exit(1)
    if how == "result":
        return object()
    raise Declined(how)


@task(takes_context=True)  # type: ignore[untyped-decorator]
@quorate.activity(attempts=3, backoff=quorate.Backoff(3600, 3600, jitter=False))
def succeed_on(context: Any, attempt: int) -> Any:
    if context.attempt != attempt:
        raise Declined(context.attempt)
    return context.task_result.id, context.task_result.task.get_result(context.task_result.id).status


@task  # type: ignore[untyped-decorator]
@quorate.periodic("@daily", queue="nightly")
@quorate.activity
def clean_up() -> None:
    Order.objects.filter(customer="").delete()


@quorate.activity(keep_result=60)
def customer_of(order_id: int) -> str:
    return str(Order.objects.get(id=order_id).customer)

"""Builds an object class or a method around one type annotation."""

from typing import Any

import quorate
from quorate.objects.model.reflection import RemoteFunction, object_type_of


def holder(hint: Any, **options: Any) -> Any:
    return object_type_of(type("Holder", (quorate.Object,), {"__annotations__": {"value": hint}}, **options))


def echo(hint: Any) -> RemoteFunction:
    return receiver(hint, hint)


def receiver(hint: Any, result: Any = None) -> RemoteFunction:
    def function(self: Any, value: Any) -> Any: ...

    function.__annotations__ = {"value": hint, "return": result}
    return RemoteFunction(function, "echo")

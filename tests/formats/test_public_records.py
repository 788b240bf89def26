"""Tests that an application's schema can refer to Quorate's records."""

from __future__ import annotations

import quorate
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.schema import describe_code


def test_helper_method_can_take_a_record_that_contains_a_protobuf_message() -> None:
    class Inbox(quorate.Object):
        def _note(self, letter: quorate.DeadLetter) -> None: ...

    assert "_note" not in describe_code({"inbox": object_type_of(Inbox)}, {}, {}).to_json()

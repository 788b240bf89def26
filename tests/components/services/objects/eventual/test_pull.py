"""Tests for a pull between two tables, while a delayed delta arrives."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from quorate.crdt.context import interval
from quorate.crdt.entries import Tally
from quorate.objects.protocol.eventual import NO_ENTRIES, encode_entries
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.messages import Body, DescribeSpans, FetchObjects
from quorate.services.objects.eventual.records import ObjectDelta, Update
from quorate.services.objects.eventual.repair.pull import Pull, describe_spans, fetch_objects
from quorate.services.objects.eventual.table import ObjectTable

DELETED, KEPT = b"cart\0ann", b"cart\0bob"


def creation(key: bytes, dot: int) -> Update:
    state, context = encode_entries({("peer", dot): Tally(("views",), 1, 0, 0, 0)}), interval("peer", dot - 1, dot)
    return Update((ObjectDelta(key, state, context),), (SlotContext(0, SLOT_COUNT, context),))


@pytest.mark.parametrize("arrives_during", [DescribeSpans, FetchObjects])
def test_late_delta_does_not_restore_a_deleted_object(arrives_during: type[Body]) -> None:
    ours, theirs, late = ObjectTable(), ObjectTable(), [creation(DELETED, 1)]
    context = interval("peer", 0, 2)
    deletion = Update((ObjectDelta(DELETED, NO_ENTRIES, context),), (SlotContext(0, SLOT_COUNT, context),))
    for update in *late, deletion, creation(KEPT, 3):
        theirs.apply(update)

    async def ask(node: int, request: DescribeSpans | FetchObjects, timeout_s: float) -> Body:
        if late and type(request) is arrives_during:
            ours.apply(late.pop())
            assert ours.exists(DELETED)
        return describe_spans(theirs, request) if isinstance(request, DescribeSpans) else fetch_objects(theirs, request)

    def merge(objects: list[ObjectDelta]) -> bool:
        ours.apply(Update(tuple(objects)))
        return True

    asyncio.run(Pull(ours, merge, Mock(ask=ask), AsyncMock(), 1, 0, SLOT_COUNT).run(ours.apply))
    assert not late and ours.exists(KEPT)
    assert ours.contexts.ranges() == theirs.contexts.ranges()
    assert not ours.exists(DELETED), "the context includes the deletion, but the object still exists"

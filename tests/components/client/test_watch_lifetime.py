"""Tests that an object watch which has failed does not keep itself and its client alive."""

import gc
import weakref
from contextlib import suppress
from unittest.mock import Mock

from quorate.client.objects.watch import AsyncObjectWatch, EventReceiver
from quorate.errors import Unavailable
from quorate.simulation.runtime.gc_control import isolated_run


def test_failed_watch_is_collected() -> None:
    with isolated_run():  # The objects stay in the youngest generation, which is quick to collect.
        watch = AsyncObjectWatch(EventReceiver(Mock(is_closed=False), "/Cell/a", 1), Mock())
        watch._receiver._error = Unavailable("no node responded")
        with suppress(Unavailable):
            watch.__anext__().send(None)
        reference = weakref.ref(watch)
        del watch
        gc.collect(0)
    assert reference() is None

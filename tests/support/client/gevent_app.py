"""A gevent and Django application that uses the blocking APIs. `test_gevent.py` runs it in a subprocess."""

# ruff: noqa: E402

from __future__ import annotations

import quorate.client.sync_client  # as with gunicorn's --preload, the import comes before the patching

# isort: split
from gevent import monkey

monkey.patch_all()

import asyncio
import os
import sys
import threading

import django
import gevent
import greenlet
import pytest
from django.conf import settings
from django.db import connection

from tests.support.deadlines import scaled

TIMEOUT_S = scaled(60)


class Visits(quorate.Object):
    """A replicated object that counts visits."""

    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def query() -> None:
    connection.cursor().execute("select 1")
    with pytest.raises(RuntimeError, match="no running event loop"):
        asyncio.get_running_loop()


def check_greenlets_share_a_lock(clients: list[quorate.Client]) -> None:
    events = []

    def work(client: quorate.Client) -> None:
        with client.lock("shared"):
            events.append("enter")
            gevent.sleep(0.01)
            query()
            events.append("exit")

    gevent.joinall([gevent.spawn(work, client) for client in clients * 2], raise_error=True)
    assert events == ["enter", "exit"] * 2 * len(clients)


def check_timeout_cancels_a_call(client: quorate.Client) -> None:
    with client.lock("busy") as lock:
        with pytest.raises(gevent.Timeout), gevent.Timeout(0.05):
            client.lock("busy").acquire()
        assert lock.held


def check_callback_may_yield(client: quorate.Client) -> None:
    entered, resume = threading.Event(), threading.Event()

    def callback(_: object) -> None:
        entered.set()
        resume.wait(TIMEOUT_S)

    config = client.config("settings")
    config.on_change(callback)
    update = gevent.spawn(config.update, debug=True)
    assert entered.wait(TIMEOUT_S)
    query()
    resume.set()
    update.get()


def check_lost_lock_affects_only_its_greenlet(server: quorate.Server, client: quorate.Client) -> None:
    with pytest.raises(quorate.LockLost), client.lock("lost") as lock:
        server.expire_sessions()
        while lock.held:
            gevent.sleep(0.001)
        gevent.spawn(client.put, "other greenlet", "works").get()


def check_fork(client: quorate.Client) -> None:
    ticks = []

    async def tick() -> None:
        while True:
            ticks.append(os.getpid())
            await asyncio.sleep(0.001)

    async def start_ticking() -> asyncio.Task[None]:
        return asyncio.create_task(tick())

    client._current_portal.run(start_ticking())
    child = os.fork()
    if child == 0:
        try:
            client.put("child", "works")
            gevent.sleep(0.05)
            query()
            os._exit(2 if os.getpid() in ticks else 0)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert client.get("child") is not None


def main(address: str) -> None:
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    django.setup()
    with quorate.Client(address) as first, quorate.Client(address) as second:
        first.put("key", "value")
        query()
        assert second.get("key") is not None
        check_greenlets_share_a_lock([first, second])
        check_timeout_cancels_a_call(first)
        check_callback_may_yield(first)
        check_fork(first)
    with (
        quorate.Server(objects=[Visits]) as server,
        quorate.Client(server.address) as client,
        quorate.Objects(server.objects.replace("127.0.0.1", "localhost")) as objects,
    ):
        assert objects.call(Visits.add, "home") == 1
        query()
        check_lost_lock_affects_only_its_greenlet(server, client)
    query()
    assert greenlet.gettrace() is None
    print("done")


if __name__ == "__main__":
    main(sys.argv[1])

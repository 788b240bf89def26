"""Fixes the keys and values in which recipes keep their state.

They are stored data, but no format number protects them, because recipes also run on etcd. If this test fails, the
client must still read the records in `golden/recipe_keys.txt`. Add a test for that before you edit the file.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

from celery import Celery
from celery.schedules import crontab
from pydantic import BaseModel, Field, SecretStr

import quorate
from quorate.celery import Scheduler
from quorate.client.recipes.wait_queue import RECIPE_KINDS
from quorate.client.twophase.decision_log import DecisionLog
from quorate.client.twophase.schema import create_table_sql
from tests.support.cli.runner import invoke_cli
from tests.support.client.function_jobs import ManualWorker

NOW_S = 1_800_000_000
VARIABLE_PARTS = {
    r"\d{15}-[0-9a-f]{8}-\d\d": "JOB",
    r"(?<=quorate-8cdc1683)[0-9a-f]{12}": "LOG",
    r"(?<=[-/.])(?<!later/)[0-9a-f]{11,16}(?=[-/.]|$)": "HEX",
    r"(?<=HEX[/.])\d+": "N",
    r'(?<="traceback":"Traceback \(most recent call last\):).*(?=RuntimeError)': "FRAMES",
    r"^\d+$": "REVISION",
}
GOLDEN = Path(__file__).parent / "golden" / "recipe_keys.txt"


class Login(BaseModel):
    user: str = Field(alias="userName")
    password: SecretStr
    is_admin: bool = False


LOGIN = Login(userName="ann", password=SecretStr("secret"))


async def use_queue(client: quorate.AsyncClient) -> None:
    for payload, attempts in ("dead", 1), ("retried", 2):
        queue = client.queue("x", attempts=attempts, backoff=quorate.Backoff(60, 60, jitter=False))
        await queue.put(payload)
        with suppress(RuntimeError):
            async with queue.get():
                raise RuntimeError("failed")
    await queue.put("running")
    await queue.get()
    await queue.put(b"\xff", priority=5, dedup_id="a/1")
    await queue.put(LOGIN, priority=-5)
    await queue.put({"a": [1, None]}, delay=10)


@quorate.activity
def charge(total: Decimal, login: Login | None = None) -> None:
    pass


def use_function_jobs(address: str) -> None:
    with quorate.Client(address, name="owner", wall_clock=lambda: NOW_S) as client:
        queue = client.queue("x")
        worker = ManualWorker(queue)
        for number in range(4):
            queue.submit(charge, Decimal(number))
        worker.fail(worker.take())
        worker.fail(worker.take(), delay_s=60)
        worker.succeed(worker.take(), b"[1]")
        worker.take()
        queue.submit(charge, Decimal(4)).cancel()
        queue.options(priority=5, dedup_id="a/1").submit(charge, Decimal("1.50"), LOGIN)
        queue.options(delay=10).submit(charge, total=Decimal(5))
    assert invoke_cli(address, "queue", "submit", "x", "charge", "--at=2100-01-01T00:00Z").exit_code == 0


async def use_decision_log(client: quorate.AsyncClient) -> None:
    log = DecisionLog(client._context, "x")
    await log.open(may_create=True)
    await log.bind("orders", "database-id")
    owner = await log.create_owner((await client._context.sessions.get_shared(10)).lease)
    await log.try_commit(f"{owner}-6b49d200-1", ["orders", "stock"])
    await log.try_abort(f"{owner}-6b49d200-2")


def use_celery_beat(address: str) -> None:
    app = Celery("x", set_as_current=False)
    app.conf.update(broker_url="memory://", quorate_url=address, result_expires=None)
    daily = crontab(hour=3, minute=0, nowfun=lambda: datetime.fromtimestamp(NOW_S, UTC))
    app.conf.beat_schedule = {"daily": {"task": "report", "schedule": daily}}
    with closing(Scheduler(app)) as scheduler:
        scheduler.tick()


async def use_recipes(address: str) -> list[quorate.Entry]:
    now_s = NOW_S - 3600
    async with quorate.AsyncClient(address, name="owner", wall_clock=lambda: now_s) as client:
        cron = client.cron("x", "0 * * * *", timeout=0)
        with suppress(quorate.NotAcquired):
            await cron.acquire()
        now_s = NOW_S
        await cron.acquire()
        await client.put("value", ["ü", datetime(2030, 1, 2, tzinfo=UTC), timedelta(1), UUID(int=1), Decimal("1.50")])
        await client.put("model", LOGIN)
        await client.counter("a/b%").add(-5)
        await client.config("x").update(colors={"ü": [1, None]})
        for per in 60, 90.5:
            await client.limiter("x", limit=5, per=per).hit()
        await client.barrier("x").close()
        await client.double_barrier("x", count=1).enter()
        await client.lock("x").acquire()
        await client.rwlock("read").read().acquire()
        await client.rwlock("write").write().acquire()
        await client.semaphore("x", limit=2).permit().acquire()
        await client.election("x", value="candidate").acquire()
        await client.register("x", address="host:80", zone="a").open()
        await use_queue(client)
        await use_decision_log(client)
        return [entry async for entry in client.scan()]


def describe(entry: quorate.Entry) -> str:
    parts = [entry.key, entry.text]
    for pattern, name in VARIABLE_PARTS.items():
        parts = [re.sub(pattern, name, part) for part in parts]
    return f"{parts[0]}{' (leased)' if entry.lease else ''}\n    {parts[1] or '(empty)'}\n"


def test_recipes_store_the_same_keys_and_values(quorate_server: quorate.Server) -> None:
    use_celery_beat(quorate_server.address)
    use_function_jobs(quorate_server.address)
    entries = asyncio.run(use_recipes(quorate_server.address))
    assert {entry.key.split("/")[1] for entry in entries if "/" in entry.key} == {*RECIPE_KINDS, "sessions"}
    tables = "".join(f"{dialect}\n{create_table_sql(dialect)}" for dialect in ("postgresql", "mysql"))
    assert "".join(sorted({*map(describe, entries)})) + tables == GOLDEN.read_text(encoding="utf-8")


def test_plain_jobs_without_times_are_read(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        client.put("quorate/queues/x/dead/099/1", '{"value":"dead","attempts":1,"error":"RuntimeError: failed"}')
        client.put("quorate/queues/x/later/000000000000001/094/2", '{"base64":"/w=="}')
        queue = client.queue("x")
        [letter] = queue.dead_letters()
        assert (letter.error, letter.failed_at, letter.traceback) == ("RuntimeError: failed", None, "")
        queue.retry(letter)
        assert [queue.get(timeout=0).value for _ in range(2)] == [b"\xff", "dead"]

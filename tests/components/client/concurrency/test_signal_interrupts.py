"""Tests that nothing stays held if a signal handler raises while a `with` block is entered or exited."""

from __future__ import annotations

import contextlib
import gc
import itertools
import sys
from collections.abc import Callable, Generator, Iterator
from functools import partial
from types import FrameType
from typing import Any

import pytest

import quorate
from quorate.client.concurrency import handoff
from quorate.client.recipes.semaphore import Permit
from tests.support.client.signals import SignalTimeoutError, is_interrupted
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.interpreters import needs_tested_interpreter, simulate_untested_interpreter

# A caller that is interrupted right after it has created a coroutine cannot close it.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@pytest.fixture(scope="module")
def client() -> Iterator[quorate.Client]:
    with quorate.Server() as server, quorate.Client(server.address) as client:
        client.get("connect")
        yield client


@pytest.fixture(autouse=True)
def poll_at_a_constant_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the event loop check `with` statements in the order in which they were entered."""
    monkeypatch.setattr(handoff, "MAX_POLL_INTERVAL_S", handoff.INITIAL_POLL_INTERVAL_S)


def interrupt_next_call(frame: FrameType, event: str, argument: object) -> None:
    if event == "call":
        raise SignalTimeoutError


def enter_and_exit(manager: Any) -> None:
    with manager:
        pass


RECIPES: dict[str, Callable[[quorate.Client, str], Any]] = {
    "locks": lambda client, name: client.lock(name),
    "semaphores": lambda client, name: client.semaphore(name, limit=1),
    "services": lambda client, name: client.register(name, address="here"),
}


@pytest.mark.parametrize("kind", RECIPES)
@needs_tested_interpreter
def test_an_exception_at_any_step_releases_the_key(client: quorate.Client, kind: str) -> None:
    enter_and_exit(RECIPES[kind](client, "warm"))
    managers = []  # kept alive, so that garbage collection cannot be what releases them
    for step in itertools.count():
        managers.append(RECIPES[kind](client, f"step {step}"))
        if not is_interrupted(partial(enter_and_exit, managers[-1]), step):
            break
    assert step > 20
    eventually(lambda: not [*client.scan(f"quorate/{kind}/")], "all keys are released")
    for manager in managers[:: 1 if kind == "locks" else 10]:
        enter_and_exit(manager)


def test_an_interrupted_acquire_holds_nothing(client: quorate.Client) -> None:
    lock = client.lock("acquire", timeout=scaled(20))

    def acquire() -> None:
        lock.acquire()
        sys.setprofile(None)

    for step in itertools.count():
        if not is_interrupted(acquire, step):
            break
    lock.release()


def test_interrupted_get_requeues_job(client: quorate.Client) -> None:
    jobs = client.queue("get", attempts=1)
    jobs.put("only")
    taken: list[quorate.Job] = []

    def get() -> None:
        job = jobs.get(timeout=scaled(20))
        sys.setprofile(None)
        taken.append(job)

    for step in itertools.count():
        if not is_interrupted(get, step):
            break
    assert taken[0].attempt == 1


@needs_tested_interpreter
def test_a_job_whose_exit_is_interrupted_is_retried(client: quorate.Client) -> None:
    jobs = client.queue("exit")
    jobs.put("only")
    with pytest.raises(SignalTimeoutError), jobs.get(timeout=scaled(20)) as first:
        sys.setprofile(interrupt_next_call)
    with jobs.get(timeout=scaled(20)) as second:
        assert (first.held, second.attempt) == (False, 2)


def wait_for_supervision(client: quorate.Client) -> None:
    """Wait until the event loop has checked all earlier `with` statements.

    This interrupts a new statement and waits for its lock to be released.
    """
    lock = client.lock("interrupted")
    with contextlib.suppress(SignalTimeoutError), lock:
        sys.setprofile(interrupt_next_call)
    eventually(lambda: not lock.held, "the interrupted lock is released")


@needs_tested_interpreter
def test_lock_entered_without_with_statement_stays_held(client: quorate.Client) -> None:
    manual, stacked, plain = (client.lock(name) for name in ("manual", "stacked", "plain"))
    bound_exit = manual.__exit__
    manual.__enter__()
    del bound_exit
    with contextlib.ExitStack() as stack, plain:
        stack.enter_context(stacked)
        wait_for_supervision(client)
        assert manual.held and stacked.held and plain.held
    manual.__exit__(None, None, None)
    assert not manual.holders()


@needs_tested_interpreter
def test_generators_that_share_a_semaphore_release_their_own_permits(client: quorate.Client) -> None:
    semaphore = client.semaphore("generators", limit=2)

    def download() -> Generator[Permit]:
        with semaphore as permit:
            yield permit

    first, second = download(), download()
    permits = next(first), next(second)
    first.close()
    wait_for_supervision(client)
    assert [permit.held for permit in permits] == [False, True]
    second.close()
    assert not semaphore.holders()


@needs_tested_interpreter
def test_generator_keeps_lock_while_garbage_collector_closes_it(client: quorate.Client) -> None:
    lock, held = client.lock("collected"), []

    def rows(cycle: list[object]) -> Iterator[None]:
        with lock:
            try:
                yield
            finally:
                wait_for_supervision(client)
                held.append(lock.held)

    cycle: list[Any] = []
    cycle.append(rows(cycle))
    next(cycle[0])
    gc.disable()  # otherwise another thread could be the one that collects it
    try:
        del cycle
        gc.collect()
    finally:
        gc.enable()
    assert held == [True]
    assert not lock.holders()


@pytest.mark.parametrize("kind", RECIPES)
def test_with_block_holds_and_releases_on_an_untested_interpreter(
    client: quorate.Client, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    simulate_untested_interpreter(monkeypatch)
    prefix = f"quorate/{kind}/untested"
    with pytest.raises(SignalTimeoutError), RECIPES[kind](client, "untested"):
        assert [*client.scan(prefix)]
        raise SignalTimeoutError
    eventually(lambda: not [*client.scan(prefix)], "the key is released")

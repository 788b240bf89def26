"""Tests for `ExpiryQueue`: each documented guarantee, and a comparison with a simple model."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from quorate.services.common.expiry_queue import ExpiryQueue


def test_id_expires_after_its_timeout_and_is_reported_once() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=50)
    assert queue.pop_expired(1_049) == []
    assert queue.pop_expired(1_050) == [7]
    assert queue.pop_expired(9_999) == []


def test_renewal_restarts_the_timeout() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.renew(7, 900)
    assert queue.pop_expired(1_899) == []
    assert queue.pop_expired(1_900) == [7]


def test_expiring_id_cannot_be_renewed() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.pop_expired(1_000) == [7]
    assert queue.is_expiring(7)
    assert not queue.renew(7, 1_001)


def test_unknown_and_removed_ids_cannot_be_renewed() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    queue.remove(7)
    assert not queue.renew(7, 1)
    assert not queue.renew(8, 1)
    assert queue.pop_expired(5_000) == []
    assert len(queue) == 0


def test_failed_expiry_is_reported_again_at_the_retry_time() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.pop_expired(1_000) == [7]
    queue.retry_expiry(7, 1_500)
    assert not queue.renew(7, 1_200)
    assert queue.pop_expired(1_499) == []
    assert queue.pop_expired(1_500) == [7]


def test_expire_now_affects_only_the_given_ids() -> None:
    queue = ExpiryQueue()
    for id_ in (7, 8):
        queue.add(id_, 1_000, now_ms=0)
    queue.extend_all(100)
    queue.expire_now([7, 9])
    assert queue.pop_expired(0) == [7]
    assert not queue.renew(7, 1)
    queue.expire_now([7])
    assert queue.pop_expired(1_099) == []
    assert queue.pop_expired(1_100) == [8]


def test_id_added_again_before_its_expiry_is_applied_stays_alive() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.pop_expired(1_000) == [7]
    queue.add(7, 1_000, now_ms=1_100)
    assert queue.renew(7, 1_200)
    queue.retry_expiry(7, 1_300)
    assert queue.pop_expired(2_199) == []
    assert queue.pop_expired(2_200) == [7]


def test_id_renewed_around_an_extension_gets_its_full_timeout() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.renew(7, 900)
    queue.extend_all(900)
    assert queue.renew(7, 950)
    assert queue.pop_expired(1_949) == []
    assert queue.pop_expired(2_800) == [7]


def test_remaining_ms_is_the_time_until_expiry() -> None:
    queue = ExpiryQueue()
    queue.add(7, 1_000, now_ms=0)
    assert queue.remaining_ms(7, 300) == 700
    queue.extend_all(200)
    assert queue.remaining_ms(7, 500) == 700
    assert queue.remaining_ms(8, 500) is None
    assert queue.pop_expired(1_200) == [7]
    assert queue.remaining_ms(7, 1_200) == 0
    queue.remove(7)
    assert queue.remaining_ms(7, 1_200) is None


IDS = st.integers(1, 4)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), IDS, st.integers(1, 50)),
        st.tuples(st.just("renew"), IDS, st.just(0)),
        st.tuples(st.just("remove"), IDS, st.just(0)),
        st.tuples(st.just("retry"), IDS, st.integers(0, 40)),
        st.tuples(st.just("wait"), st.just(0), st.integers(0, 30)),
        st.tuples(st.just("stall"), st.just(0), st.integers(1, 30)),
    ),
    max_size=60,
)


@given(STEPS)
def test_queue_matches_a_simple_model_of_deadlines(steps: list[tuple[str, int, int]]) -> None:
    queue = ExpiryQueue()
    now_ms = 0
    timeout: dict[int, int] = {}
    deadline: dict[int, int] = {}
    retry_at: dict[int, int] = {}
    for step, id_, number in steps:
        if step == "add":
            queue.add(id_, number, now_ms)
            timeout[id_], deadline[id_] = number, now_ms + number
            retry_at.pop(id_, None)
        elif step == "renew":
            assert queue.renew(id_, now_ms) == (id_ in deadline)
            if id_ in deadline:
                deadline[id_] = now_ms + timeout[id_]
        elif step == "remove":
            queue.remove(id_)
            for table in (timeout, deadline, retry_at):
                table.pop(id_, None)
        elif step == "retry":
            if id_ in timeout and id_ not in deadline:
                retry_at[id_] = now_ms + number
            queue.retry_expiry(id_, now_ms + number)
        elif step == "stall":
            now_ms += number
            queue.extend_all(number)
            for table in (deadline, retry_at):
                for key in table:
                    table[key] += number
        else:
            now_ms += number
            due = {key for table in (deadline, retry_at) for key, at_ms in table.items() if at_ms <= now_ms}
            expired = queue.pop_expired(now_ms)
            assert sorted(expired) == sorted(due)
            for key in due:
                deadline.pop(key, None)
                retry_at.pop(key, None)
        assert len(queue) == len(timeout)

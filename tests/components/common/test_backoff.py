"""Tests the growth and the jitter of `RetryDelays`."""

from random import Random

from quorate.common.backoff import RetryDelays


def test_delays_double_up_to_the_maximum_until_reset() -> None:
    backoff = RetryDelays(1, 10, Random(0))
    for _ in range(20):
        for bound_s in (1, 2, 4, 8, 10, 10):
            assert bound_s / 2 <= backoff.next_delay_s() <= bound_s
        backoff.reset()


def test_callers_that_fail_together_retry_at_different_times() -> None:
    assert len({RetryDelays(1, 10, Random(seed)).next_delay_s() for seed in range(20)}) > 15


def test_maximum_also_limits_the_first_delay() -> None:
    assert RetryDelays(10, 1, Random(0)).next_delay_s() <= 1

"""Tests for `SyncPolicy`, which syncs inline on a fast disk and in a thread on a slow one."""

from __future__ import annotations

from itertools import pairwise

from quorate.storage.wal.sync_policy import SyncPolicy


def simulate_syncs(policy: SyncPolicy, count: int, disk_ms: float, thread_overhead_ms: float = 3.0) -> list[bool]:
    """Simulate `count` syncs that take `disk_ms` each, and return whether each one ran in a thread.

    A sync in a thread takes an additional `thread_overhead_ms`.
    """
    used_thread = []
    for _ in range(count):
        used_thread.append(policy.use_thread)
        policy.observe(disk_ms + (thread_overhead_ms if policy.use_thread else 0.0))
    return used_thread


def test_fast_disk_is_synced_inline() -> None:
    policy = SyncPolicy()
    assert not any(simulate_syncs(policy, 1000, 0.2))
    assert 0.15 < policy.estimate_ms < 0.25


def test_single_slow_sync_does_not_switch_to_thread() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 100, 0.2)
    policy.observe(30.0)
    assert not policy.use_thread


def test_very_slow_sync_switches_to_thread_immediately() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 100, 0.2)
    policy.observe(100.0)
    assert policy.use_thread


def test_slow_disk_switches_to_thread_after_a_few_syncs() -> None:
    assert simulate_syncs(SyncPolicy(), 20, 20.0).index(True) <= 4


def test_inline_probes_of_slow_disk_back_off() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 20, 10.0)
    probes = [index for index, in_thread in enumerate(simulate_syncs(policy, 2000, 10.0)) if not in_thread]
    distances = [later - earlier for earlier, later in pairwise(probes)]
    assert len(probes) >= 4
    assert distances == sorted(distances)
    assert distances[-1] > 4 * distances[0]


def test_very_slow_disk_is_not_probed() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 20, 100.0)
    assert all(simulate_syncs(policy, 1000, 100.0))


def test_recovered_disk_switches_back_to_inline_sync() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 500, 50.0)
    assert policy.use_thread
    used_thread = simulate_syncs(policy, 1000, 0.2)
    assert not used_thread[-1]
    assert sum(used_thread) < 100


def test_fast_syncs_in_the_thread_end_the_backoff_of_the_probes() -> None:
    policy = SyncPolicy()
    simulate_syncs(policy, 2500, 10.0)
    assert sum(simulate_syncs(policy, 1000, 0.2, thread_overhead_ms=0.3)) < 100

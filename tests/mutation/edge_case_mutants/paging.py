"""Mutants that lose or repeat rows between pages if the shards hold uneven shares of them."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_LISTING: Final = "quorate.services.objects.routing.listing"
_TASKS: Final = "quorate.services.objects.tasks.task_manager"

_PAGING_TESTS: Final = "tests/components/services/objects/routing/test_skewed_paging.py"

MUTANTS: Final = (
    Mutant(
        "listing_resumes_at_farthest_shard",
        "Pages list each object once: a scan resumes where the last shard stopped, instead of the first",
        (Change(_LISTING, "max if is_descending else min", "max"),),
        check=f"{_PAGING_TESTS}::test_pages_list_every_object_once_and_in_order",
    ),
    Mutant(
        "descending_query_resumes_at_farthest_shard",
        "Pages list each object once: a descending scan resumes at the lowest position",
        (Change(_LISTING, "max if is_descending else min", "min"),),
        check=f"{_PAGING_TESTS}::test_pages_list_every_object_once_and_in_order",
    ),
    Mutant(
        "listing_keeps_keys_beyond_resume_key",
        "Pages list each object once: a sparse shard's keys overtake those that a full shard has yet to return",
        (Change(_LISTING, "(key < resume_key) != is_descending", "True"),),
        check=f"{_PAGING_TESTS}::test_pages_list_every_object_once_and_in_order",
    ),
    Mutant(
        "listing_ends_at_empty_scan",
        "Pages list each object once: a scan that finds only rows of moved slots ends the listing",
        (
            Change(
                _LISTING,
                "has_more = scanned.resume_key is not None",
                "has_more = scanned.resume_key is not None and bool(scanned.sizes)",
            ),
        ),
        check=f"{_PAGING_TESTS}::test_pages_list_every_object_once_and_in_order",
    ),
    Mutant(
        "task_listing_resumes_at_farthest_shard",
        "Pages list each task once: a scan resumes where the last shard stopped, instead of the first",
        (Change(_TASKS, "last_key = min(", "last_key = max("),),
        check=f"{_PAGING_TESTS}::test_pages_list_every_task_once_and_in_order",
    ),
    Mutant(
        "task_listing_ends_at_scan_limit",
        "Pages list each task once: a page that has used up its scans is reported as the last",
        (Change(_TASKS, "TaskPage(infos, after)", "TaskPage(infos, None)"),),
        check=f"{_PAGING_TESTS}::test_pages_list_every_task_once_and_in_order",
    ),
)

"""Formats lists of nodes, shards and groups, and other parts of the messages about a cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime

from quorate.cli.common.cluster_status.view import shard_of
from quorate.common.text import pluralize

MAX_LISTED = 9
"""Longer lists of nodes or similar warnings are summarized. A cluster of only core nodes is never larger."""
MAX_LISTED_SHARDS = 16


def format_nodes(nodes: Sequence[int]) -> str:
    """Format a nonempty list of nodes, as in "node 3" or "nodes 1, 4"."""
    return f"{pluralize(len(nodes), 'node')} {_format_ids(nodes, MAX_LISTED)}"


def format_shards(shards: Iterable[int]) -> str:
    """Format a nonempty set of shards, as in "shard 3" or "shards 1, 4"."""
    ids = sorted(shards)
    return f"{pluralize(len(ids), 'shard')} {_format_ids(ids, MAX_LISTED_SHARDS)}"


def format_groups(names: Collection[str]) -> str:
    """Join the names of groups. Many shards are given by their numbers."""
    shards = [shard for name in names if (shard := shard_of(name)) is not None]
    if len(shards) <= MAX_LISTED_SHARDS:
        return ", ".join(names)
    return ", ".join([*(name for name in names if shard_of(name) is None), format_shards(shards)])


def _format_ids(ids: Sequence[int], max_listed: int) -> str:
    """Join IDs with commas. In a long list, consecutive IDs become a range, as in "0-6, 8-99"."""
    runs: list[list[int]] = []
    for each in ids:
        if len(ids) > max_listed and runs and runs[-1][-1] == each - 1:
            runs[-1][1:] = [each]
        else:
            runs.append([each])
    return ", ".join("-".join(map(str, run)) for run in runs)


def format_expiry(expiry_s: float, now_s: float) -> str:
    """Format a certificate's expiry time as the end of a sentence."""
    verb = "expires" if expiry_s > now_s else "expired"
    return f"{verb} on {datetime.fromtimestamp(expiry_s, UTC):%Y-%m-%d at %H:%M} UTC"


def term_heading(term_names: Iterable[str]) -> str:
    """Return the heading for a column of terms, made of each protocol's name for them."""
    return "/".join(dict.fromkeys(term_names)) or "term"

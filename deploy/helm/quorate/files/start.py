"""Checks a volume against the chart's `generation`: `start.py node [OPTION...] | maintenance | copy`.

Manifests can be applied in any order, so only the volume can tell whether they are out of date. It contains:

    generation-N/           The data directory of a generation. This script never changes or deletes one.
    generation-N.started    A node has started in the generation, even if it has only waited to join.
    generation-N.abandoned  The operator has given the generation up.
    data/                   The data directory of a chart before generations. `generation-0` is then a link to it.
    join-only               A node has started with `bootstrap: false`.
    partial-copy/           The output of `copy` until it is complete.
"""

import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

DATA = Path(os.environ["QUORATE_DATA"])
VOLUME = DATA.parent
GENERATION = int(DATA.name.removeprefix("generation-"))
LISTED_AS_ABANDONED = set(json.loads(os.environ["CHART_ABANDONED_GENERATIONS"]))
JOIN_ONLY = "join-only"


def generations(suffix: str = r"(?:\.\w+)?") -> set[int]:
    """Return the generations that have a file with this suffix. By default, return all that the volume has seen."""
    return {
        int(match[1]) for path in VOLUME.iterdir() if (match := re.fullmatch(rf"generation-(\d+){suffix}", path.name))
    }


def unused_generation() -> int:
    return max({GENERATION, *generations()}) + 1


def has_data(generation: int) -> bool:
    """Return whether this node has been a member in the generation. A node that waits to join has a directory too."""
    try:
        identity = (VOLUME / f"generation-{generation}" / "identity.json").read_bytes()
    except FileNotFoundError:
        return False
    return not re.search(rb'"cluster_id":\s*""', identity)  # The node itself reports a corrupt file.


def mark(name: str) -> None:
    """Create an empty file on the volume, durably."""
    (VOLUME / name).touch()
    directory = os.open(VOLUME, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def adopt_unnumbered_data() -> None:
    """Make `data/` generation 0. It keeps its name, so that a rollback of the chart cannot start an empty node."""
    if (VOLUME / "data").is_dir() and not (VOLUME / "generation-0").exists():
        mark("generation-0.started")
        (VOLUME / "generation-0").symlink_to("data")


def check_generation_is_current() -> None:
    for generation in LISTED_AS_ABANDONED:
        mark(f"generation-{generation}.abandoned")
    abandoned = generations(".abandoned")
    newest = max(generations() - abandoned, default=0)
    was_only_copy = newest < GENERATION and not any(map(has_data, generations() - abandoned))
    if GENERATION in abandoned - LISTED_AS_ABANDONED and was_only_copy:
        # The old data was lost or deleted, so the return to it has failed.
        (VOLUME / f"{DATA.name}.abandoned").unlink()
    elif GENERATION in abandoned:
        raise SystemExit(
            f"refusing to start: generation {GENERATION} was abandoned. Set `generation: {newest}` in the chart's "
            f"values, or restore a backup into generation {unused_generation()}."
        )
    if newest > GENERATION:
        raise SystemExit(
            f"refusing to start generation {GENERATION}: this volume has seen generation {newest}, so the data is from "
            f"before a restore. Set `generation: {newest}` in the chart's values. To return to the old data instead, "
            f"add {newest} to `abandonedGenerations`. Then delete the pods of all nodes."
        )


def check_single_restored_node() -> None:
    """Refuse restored data on any node but one, because each restore creates a cluster of its own."""
    node, restored_node = os.environ["QUORATE_NODE"], os.environ["CHART_MAINTENANCE_NODE"]
    if DATA.exists() and GENERATION not in generations(".started") and node != restored_node:
        raise SystemExit(
            f"refusing to start: generation {GENERATION} was restored on node {node}, but `maintenance.node` is "
            f"{restored_node}. If you have restored no other node, set it to {node}. Otherwise, restore only one node "
            f"into generation {unused_generation()}."
        )


def separate_peers() -> None:
    """Add the generation to the peers' shared secret, so that nodes of different generations reject each other.

    The old cluster would otherwise take a new generation's empty directory for a lost volume, and resync it.
    """
    configured = os.environ.get("QUORATE_SECRET_FILE")
    secret = Path(configured).read_bytes().strip() if configured else b""
    with tempfile.NamedTemporaryFile(prefix="peer-secret-", delete=False) as file:
        file.write(b"%b shared by the peers in generation %d" % (secret, GENERATION))
    os.environ["QUORATE_SECRET_FILE"] = file.name
    print(f"generation {GENERATION}: peers of other generations are logged with a wrong `secret_file`", file=sys.stderr)


def limit_bootstrap() -> None:
    """Let the node form a cluster only if no earlier start has forbidden it. A rollback can set `bootstrap` again."""
    may_bootstrap = os.environ.get("QUORATE_JOIN") == "false"
    if GENERATION or not may_bootstrap:
        mark(JOIN_ONLY)
    if not may_bootstrap:
        return
    print("WARNING:", os.environ["CHART_BOOTSTRAP_WARNING"], file=sys.stderr)
    if (VOLUME / JOIN_ONLY).exists():
        os.environ["QUORATE_JOIN"] = "true"
        print("This volume has seen `bootstrap: false`, so a new cluster would need new claims.", file=sys.stderr)


def start_node(options: list[str]) -> None:
    check_generation_is_current()
    if GENERATION:
        check_single_restored_node()
        separate_peers()
    limit_bootstrap()
    mark(f"{DATA.name}.started")
    os.execvp("quorate", ["quorate", "node", *options])


def start_maintenance() -> None:
    if max({0, *generations(".started"), *generations(".abandoned")}) >= GENERATION:
        raise SystemExit(
            "refusing to start maintenance: a restore needs a generation in which no node has run. "
            f"Set `generation: {unused_generation()}` in the chart's values. If a rollback has enabled maintenance "
            "again, only set `maintenance.enabled` to false instead."
        )
    os.execvp("sleep", ["sleep", "infinity"])


def copy_previous_generation() -> None:
    """Copy the data that this node last ran with into the new generation, for `quorate recover`."""
    previous = max(generations(".started") - generations(".abandoned") - LISTED_AS_ABANDONED, default=0)
    if DATA.exists():
        raise SystemExit(f"{DATA} already exists. To start over, set `generation: {unused_generation()}`.")
    if not has_data(previous):
        raise SystemExit(
            f"this node has no data of generation {previous}. Set `maintenance.node` to a survivor, or restore a "
            "backup. If that generation was a failed restore, add it to `abandonedGenerations`."
        )
    partial = VOLUME / "partial-copy"
    shutil.rmtree(partial, ignore_errors=True)
    try:
        shutil.copytree(VOLUME / f"generation-{previous}", partial)
    except OSError as error:
        shutil.rmtree(partial, ignore_errors=True)
        raise SystemExit(f"cannot copy: {error}. If the volume is full, enlarge its claim, and try again.") from error
    partial.rename(DATA)
    print(f"copied generation {previous} to {DATA}", file=sys.stderr)


if __name__ == "__main__":
    adopt_unnumbered_data()
    match sys.argv[1:]:
        case ["node", *options]:
            start_node(options)
        case ["maintenance"]:
            start_maintenance()
        case ["copy"]:
            copy_previous_generation()
        case _:
            raise SystemExit(__doc__)

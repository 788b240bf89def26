"""Mutants of the WAL and of snapshot files."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_WAL_LOG: Final = "quorate.storage.wal.log"
_WAL_RETENTION: Final = "quorate.storage.wal.retention"
_WAL_FORMAT: Final = "quorate.storage.wal.format"
_WAL_RECOVERY: Final = "quorate.storage.wal.recovery"
_DISK_SPACE: Final = "quorate.node.storage.disk_space"
_SPACE_TESTS: Final = "tests/components/node/storage/test_disk_space.py"
_SNAPSHOTS: Final = "quorate.storage.snapshots"

MUTANTS: Final = (
    Mutant(
        "hung_fsync_unnoticed",
        "A node with a hung disk fails its readiness check: an fsync in a thread is never considered hung",
        (
            Change(
                "quorate.node.monitoring.stall_detector",
                "self.is_sync_in_flight and self._sync_elapsed_ms >= self.hung_ms",
                "False",
            ),
        ),
        check="hung disk",
    ),
    Mutant(
        "hung_node_stays_connected",
        "Clients leave a node that cannot commit: a node with a hung disk keeps exchanging heartbeats",
        (Change("quorate.node.node", "self._peer_links.disconnect_all()", "pass"),),
        check=("hung disk", "liveness"),
    ),
    Mutant(
        "wal_without_fsync",
        "Acknowledged entries and votes survive power loss: the WAL never calls fsync",
        (
            Change(
                _WAL_LOG,
                "                active.file.sync()\n",
                "",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "fsync_error_ignored",
        "Acknowledged entries and votes survive power loss: a failed fsync is treated as successful",
        (
            Change(
                _WAL_LOG,
                """active.file.sync()
                self._on_synced(active, end)
        except OSError as error:
            raise self._record_failure(error) from error
""",
                """active.file.sync()
                self._on_synced(active, end)
        except OSError:
            self._on_synced(active, end)
""",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "segment_without_dir_sync",
        "Acknowledged entries and votes survive power loss: a new segment's directory entry is not synced",
        (
            Change(_WAL_LOG, "            self._disk.sync_directory(self._directory)\n", ""),
            Change(_WAL_LOG, "            await self._disk.sync_directory_async(self._directory)\n", ""),
        ),
        check="node failed",
    ),
    Mutant(
        "segments_deleted_too_early",
        "The WAL is recoverable after a crash: segments are deleted before their release is durable",
        (
            Change(
                _WAL_LOG,
                "self._oldest_needed = oldest_needed\n",
                """self._oldest_needed = oldest_needed
            self._delete_before(oldest_needed)
""",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "segment_without_hard_state",
        "Term and vote are durable: new segments omit the hard state, so it is deleted with the old segment",
        (
            Change(
                _WAL_RETENTION,
                """        if self.state is not None:
            records.append(SaveState(self.state))
""",
                "",
            ),
        ),
        check="durability",
    ),
    Mutant(
        "accept_torn_record",
        "Torn writes are detected: recovery does not verify the checksum of a block's body",
        (
            Change(
                _WAL_FORMAT,
                """    if crc32c(body) != body_crc:
        return DecodeFailure(offset, "block checksum mismatch")
""",
                "",
            ),
        ),
        check="tests/components/storage/wal/test_recovery.py::test_last_block_torn_at_any_byte_is_recovered",
    ),
    Mutant(
        "recovery_skips_last_block_of_segment",
        "Acknowledged entries survive restarts: recovery skips the last block of a full segment",
        (
            Change(
                _WAL_RECOVERY,
                "if block.offset == end:",
                "if block.offset == end or (isinstance(block, Block) and block.end == end):",
            ),
        ),
        check="durability",
    ),
    Mutant(
        "first_hard_state_wins",
        "Election Safety: recovery uses the first hard state in the WAL instead of the last",
        (
            Change(
                _WAL_RETENTION,
                "self.state = record.data",
                "self.state = self.state or record.data",
            ),
        ),
        check="durability",
    ),
    Mutant(
        "snapshot_without_fsync",
        "A snapshot is durable before the log is compacted: the snapshot file is not synced",
        (
            Change(
                _SNAPSHOTS,
                """await self._file.sync_async()
        self._file.close()
""",
                "self._file.close()\n",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "snapshot_without_dir_sync",
        "A snapshot is durable before the log is compacted: the snapshot's directory entry is not synced",
        (
            Change(
                _SNAPSHOTS,
                """await self._disk.sync_directory_async(self._directory)
        info = self._info
""",
                "info = self._info\n",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "received_snapshot_without_fsync",
        "A snapshot is durable before the log is compacted: a follower does not sync a received snapshot",
        (
            Change(
                _SNAPSHOTS,
                """await self._file.sync_async()
            self._file.close()
""",
                "self._file.close()\n",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "optional_entries_use_the_reserves",
        "Deletions work on full disks: a follower stores the entries of other shards until nothing fits",
        (Change(_DISK_SPACE, " and self._is_optional(", " and not size_bytes and self._is_optional("),),
        check=f"{_SPACE_TESTS}::test_growing_shards_leave_the_reserves_for_the_deletions_of_another[raft]",
    ),
    Mutant(
        "backlog_needs_no_space",
        "Deletions work on full disks: the leader ignores the backlog of a follower",
        (Change(_DISK_SPACE, "limit_bytes - backlog_bytes", "limit_bytes - 0 * backlog_bytes"),),
        check=f"{_SPACE_TESTS}::test_follower_has_no_space_for_new_writes_if_its_backlog_needs_all_of_it",
    ),
    Mutant(
        "full_follower_relies_on_peers_forever",
        "Deletions work on full disks: a follower leaves them to a peer that never stores them",
        (Change(_DISK_SPACE, "waited_ms < COMMIT_WAIT_MS and ", ""),),
        check=f"{_SPACE_TESTS}::test_full_follower_stores_a_deletion_that_the_others_fail_to_commit",
    ),
    Mutant(
        "voters_change_without_space",
        "Deletions work on full disks: voters that cannot catch up become the quorum",
        (Change(_DISK_SPACE, "2 * len(lacking_space) < len(voters)", "len(lacking_space) <= len(voters)"),),
        check=f"{_SPACE_TESTS}::test_first_reshard_waits_until_the_remaining_voters_can_catch_up",
    ),
)

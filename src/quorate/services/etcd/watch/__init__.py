"""The Watch service, which streams changes to clients without a queue per watcher. Start with `manager`.

As in etcd's watchable store, a watcher is either synced and receives events as they are applied, or unsynced and
catches up from the history.

- `stream` decodes the requests of a Watch call, and `responses` encodes the responses.
- `watcher_group` groups watchers by revision and filter, and `range_index` finds them by key.
- `unsynced_groups` schedules the groups that are catching up.
- `event_batch` collects the events of one step, and `bulk_fanout` handles changes that are too large for a step.
- `sender` applies flow control.
"""

from quorate.services.etcd.watch.manager import WatchManager

__all__ = ["WatchManager"]

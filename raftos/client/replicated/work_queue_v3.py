"""Version 3 of the work queue, which rejects a known key with another item.

Its logs outlive releases, so a change to a command or a limit needs a new version of the class.
"""

from __future__ import annotations

import heapq
import json
from typing import Any

from raftos.client.replicated.base import command, record_time_ms
from raftos.client.replicated.work_queue_v2 import MAX_RETAINED_KEYS, WorkQueueV2, differing_item, item_digest


class WorkQueueV3(WorkQueueV2, version=3, previous=WorkQueueV2):
    """A queue with priorities, leases and delays, which delivers each item at least once.

    `client.replicated.consume` processes its items.
    """

    retained_digests: dict[int, bytes] = {}
    """Of the deleted items in `retained_keys`, by id. Items that version 2 has deleted have none."""

    @command
    def put(
        self,
        item: Any,
        *,
        priority: int = 0,
        max_attempts: int = 5,
        delay_s: float = 0,
        key: str | None = None,
    ) -> int:
        """Add a JSON value, and return its id. With a known key, only return the id of the earlier item.

        Raises Conflict if that item differs, InvalidInput, and LimitReached if the queue is full.
        """
        last_id = self.last_id
        item_id = super().put(item, priority=priority, max_attempts=max_attempts, delay_s=delay_s, key=key)
        is_repeat = item_id <= last_id
        if is_repeat and self._stored_digest(item_id) not in {None, item_digest(item)}:
            raise differing_item(key, item_id)
        return item_id

    def _stored_digest(self, item_id: int) -> bytes | None:
        if item_id in self.entries:
            return item_digest(json.loads(self.entries[item_id].text))
        return self.retained_digests.get(item_id)

    def _delete(self, item_id: int) -> None:
        if item_id in self.key_by_id:
            self.retained_digests[item_id] = item_digest(json.loads(self.entries[item_id].text))
        super()._delete(item_id)

    def _expire_leases(self) -> None:
        """Delete the keys that are due together with their digests, before version 2 would without."""
        retained = self.retained_keys
        while retained and (retained[0][0] <= record_time_ms() or len(retained) > MAX_RETAINED_KEYS):
            _, item_id, key = heapq.heappop(retained)
            del self.id_by_key[key]
            self.retained_digests.pop(item_id, None)
        super()._expire_leases()

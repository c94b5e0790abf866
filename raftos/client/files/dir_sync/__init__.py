"""Synchronizes a local directory and a stored folder, in one direction or both.

A run lists both sides (`listing`), fingerprints their entries (`comparison`), and compares them with what the
last sync saw (`record`). `trust` discounts the differences on a side that is not the recorded one (`place`).
`decision` gives each name a verdict, `plan` fits the verdicts into the trees, and `engine` carries them out
through `transfers` and `trash`. `watch` repeats this for the names that change.
"""

from raftos.client.files.dir_sync.types import Change as Change
from raftos.client.files.dir_sync.types import ConflictCopy as ConflictCopy
from raftos.client.files.dir_sync.types import Skipped as Skipped
from raftos.client.files.dir_sync.types import Synced as Synced

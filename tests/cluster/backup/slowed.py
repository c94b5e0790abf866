"""A `sitecustomize` that shortens deadlines, and makes each check of a state take three times as long.

It names the deadlines of earlier releases too, so that the same test can run against them.
"""

import importlib
import os
import time
from contextlib import suppress
from pathlib import Path

from raftos.state import snapshot

DEADLINE_S = float(os.environ["SLOWED_DEADLINE_S"])
FOLDER = Path(__file__).parent
DEADLINES = {
    "raftos.client.snapshot": "PREPARE_S PATIENCE_S STALL_TIMEOUT_S",
    "raftos.client.members": "COMPACT_S",
    "raftos.common.progress": "STALL_S",
    "raftos.consensus.snapshots.transfer": "SERVING_S",
    "raftos.member.handlers.compaction": "SETTLE_S",
    "raftos.node.scan": "SNAPSHOT_S",
    "raftos_cli.dev.commands": "START_TIMEOUT_S",
    "raftos_cli.dev.members": "JOIN_TIMEOUT_S",
}
INTERVALS = {
    "raftos.consensus.snapshots.transfer": "RENEW_S",
    "raftos.member.snapshot_wait": "REPORT_S",
    "raftos.node.slow_start": "QUIET_S",
    "raftos_cli.common.phases": "LINE_S",
}
check = snapshot._require_intact


def slow_check(db):
    if (FOLDER / "hang").exists():
        (FOLDER / "hang").read_bytes()  # A named pipe.
    end_s = time.monotonic() + 3 * DEADLINE_S
    with Path("/dev/zero").open("rb") as disk:
        while time.monotonic() < end_s:
            disk.read(1 << 20)
            time.sleep(0.05)
    check(db)


snapshot._require_intact = slow_check
for table, seconds in ((DEADLINES, DEADLINE_S), (INTERVALS, DEADLINE_S / 10)):
    for module, names in table.items():
        with suppress(ModuleNotFoundError):
            vars(importlib.import_module(module)).update(dict.fromkeys(names.split(), seconds))

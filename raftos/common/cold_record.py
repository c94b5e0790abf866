"""Records which directory holds a member's cold storage tier, in a file on its primary (hot) disk.

The record is durable before the first chunk of file data moves to the cold tier. A recorded directory is
never created again, so an unmounted disk is not mistaken for an empty one.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftos.errors import UNDECODABLE, StartupError

RECORD_FILE = "cold.json"


class ColdRecord(msgspec.Struct, frozen=True):
    directory: str
    capacity_bytes: int = 0
    """The capacity of the cold storage tier's disk; 0 if it shares a filesystem with the primary storage."""

    def locate(self, cold_dir: str | None) -> Path:
        """Return this member's cold storage directory under `cold_dir`; the recorded one if that is unset."""
        return Path(cold_dir, Path(self.directory).name) if cold_dir else Path(self.directory)


def load_record(hot_folder: Path) -> ColdRecord | None:
    """Read the cold storage tier's location from `hot_folder`; None if no cold tier is in use.

    Raises StartupError if the record file is damaged, and OSError if it is unreadable.
    """
    file = hot_folder / RECORD_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=ColdRecord)
    except FileNotFoundError:
        return None
    except UNDECODABLE as error:
        raise StartupError(
            f'{file} is damaged; replace its content with {{"directory": "COLD_DIR/raftos-cold-ID"}}'
        ) from error

"""Records the location of a member's cold tier in a file next to its hot chunks.

The record is durable before the first chunk moves. A recorded directory is never created again, so an
unmounted disk is not mistaken for an empty one.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftos.errors import UNDECODABLE, StartupError

RECORD_FILE = "cold.json"


class ColdRecord(msgspec.Struct, frozen=True):
    directory: str
    capacity_bytes: int = 0
    """The capacity that the cold disk adds to the hot disk; 0 if they share a filesystem."""

    def locate(self, cold_dir: str | None) -> Path:
        """The member's directory under the current setting, or its last place if that is unset."""
        return Path(cold_dir, Path(self.directory).name) if cold_dir else Path(self.directory)


def load_record(hot_folder: Path) -> ColdRecord | None:
    """None if no cold tier is in use. Raises StartupError, OSError."""
    file = hot_folder / RECORD_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=ColdRecord)
    except FileNotFoundError:
        return None
    except UNDECODABLE as error:
        raise StartupError(
            f'{file} is damaged; replace its content with {{"directory": "COLD_DIR/raftos-cold-ID"}}'
        ) from error

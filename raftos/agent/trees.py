"""Deletes directory trees."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from raftos.common.mounts import require_no_mount


def remove_tree(root: Path) -> None:
    """Delete a tree if it exists, even one with read-only directories. Raises OSError."""
    require_no_mount(root)
    for parent, folders, _ in os.walk(root) if os.geteuid() else ():
        for folder in (Path(parent, name) for name in folders):
            if not folder.is_symlink():
                folder.chmod(0o700)
    if os.path.lexists(root):
        shutil.rmtree(root)

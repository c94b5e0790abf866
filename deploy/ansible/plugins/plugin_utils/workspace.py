"""Passes values between the tasks of one run, outside Ansible's variables, because those can be printed."""

import json
import secrets
import shutil
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ansible import constants

from ..module_utils.system import read_text

DIRECTORY = Path(constants.DEFAULT_LOCAL_TMP, "raftos")
"""Ansible creates a private parent for each run, and deletes it afterwards."""
ARCHIVE = DIRECTORY / "build.zip"


def reset() -> None:
    if DIRECTORY.exists():
        shutil.rmtree(DIRECTORY)
    DIRECTORY.mkdir(mode=0o700)
    store("run id", secrets.token_hex(8))


def store(key: str, value: Any) -> None:
    (DIRECTORY / quote(key, safe="")).write_text(json.dumps(value))


def load(key: str) -> Any:
    """Return the stored value, or None."""
    return json.loads(read_text(DIRECTORY / quote(key, safe="")) or "null")

"""A mark for tests in which another user runs this interpreter, as a forked launcher's user does."""

import stat
import sys
from pathlib import Path

import pytest

_PYTHON = Path(sys.executable)
_DIRECTORIES = {*_PYTHON.parents, *_PYTHON.resolve().parents}

needs_public_python = pytest.mark.skipif(
    not all(each.stat().st_mode & stat.S_IXOTH for each in _DIRECTORIES),
    reason="needs a Python that other users can run, such as Debian's",
)

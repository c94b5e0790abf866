"""A directory and an environment for processes whose clocks a test advances (`clock.c`)."""

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.harness.shim import compiler


def clock_variables(folder):
    """The variables with which a process adds the seconds in `folder / "clock"` to its clocks."""
    library = folder / "clock.so"
    source = Path(__file__).with_name("clock.c")
    subprocess.run([compiler(), "-shared", "-fPIC", "-O1", "-o", library, source, "-ldl"], check=True)
    (folder / "clock").write_bytes(bytes(8))
    return {"LD_PRELOAD": str(library), "TEST_CLOCK_FILE": str(folder / "clock")}


@contextmanager
def folder_with_clock():
    """Yields both. The directory has uv, and is public, because tasks run as other users."""
    with tempfile.TemporaryDirectory(prefix="raftos-") as name:
        (folder := Path(name)).chmod(0o755)
        if uv := shutil.which("uv"):
            (folder / "bin").mkdir()
            shutil.copy(uv, folder / "bin")
        else:
            subprocess.run(
                [sys.executable, "-m", "pip", "install", "-q", "--target", folder, "uv"], check=True
            )
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")
        } | {
            **clock_variables(folder),
            "RAFTOS_HOME": str(folder / "home"),
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "UV_CACHE_DIR": str(folder / "client-cache"),
        }
        yield folder, environment

"""Caches a function with joblib, whose keys contain this script's path."""

import os
import subprocess
from pathlib import Path

from joblib import Memory

memory = Memory(os.environ["RAFTOS_CHECKPOINT"], verbose=0)


@memory.cache
def square(number):
    return int(subprocess.check_output(["sh", "work.sh", str(number)]))


Path(os.environ["RAFTOS_OUTPUT"], "squares").write_text(str([square(each) for each in range(12)]))

"""The SDK needs no module that Windows lacks. `tests/portable` runs it under Wine."""

import subprocess
import sys

SCRIPT = """
import importlib, pkgutil, sys
import asyncio, psutil, raftos.common.portable  # These choose their modules by platform.
sys.modules.update(dict.fromkeys(("fcntl", "termios", "pwd", "grp", "resource")))
import raftos.client
for module in pkgutil.walk_packages(raftos.client.__path__, "raftos.client."):
    if module.name.endswith(".inotify_tree"):  # Only Linux loads it.
        continue
    try:
        importlib.import_module(module.name)
    except ModuleNotFoundError as error:  # An optional library may be missing.
        if error.name in sys.stdlib_module_names:
            print(module.name, "needs", error.name)
"""


def test_every_module_imports_without_the_unix_modules():
    assert subprocess.check_output([sys.executable, "-c", SCRIPT], text=True) == ""

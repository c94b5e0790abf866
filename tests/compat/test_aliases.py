"""Old import paths and names."""

import pkgutil
import subprocess
import sys

import pytest

from raftos import aliases


@pytest.mark.parametrize("old", aliases.NAMES)
def test_old_name_is_the_new_object(old):
    assert pkgutil.resolve_name(old) is pkgutil.resolve_name(aliases.NAMES[old])


@pytest.mark.parametrize("old", aliases.MODULES)
def test_old_module_has_the_new_contents(old):
    module, new = pkgutil.resolve_name(f"{old}:"), pkgutil.resolve_name(f"{aliases.MODULES[old]}:")
    assert set(vars(new)) == {name for name in vars(new) if hasattr(module, name)}


MOVES = """
import sys
from importlib.util import find_spec
from raftos.aliases import AliasFinder

modules = {"app.older": "app.old", "app.old": "app.new", "app.old.was": "app.new.leaf"}
names = {"app:Top": "app.new.leaf:Thing", "app.old.was:Before": "app.new.leaf:Thing"}
sys.meta_path.insert(0, AliasFinder(modules, names))
import app
assert "app.new" not in sys.modules
import app.older.leaf, app.old.leaf, app.new.leaf
from app.old import *
from app.old.was import Before, Thing
assert app.older.leaf is app.old.leaf is app.new.leaf
assert app.new.leaf.__spec__.name == "app.new.leaf"
assert app.Top is Before is Thing is app.new.leaf.Thing
assert LIMIT == 3 and not hasattr(app.new, "was")
assert find_spec("app.old.missing") is None and not hasattr(app, "missing")
"""


def test_moved_package_is_loaded_lazily_and_once(tmp_path):
    (tmp_path / "app/old/__pycache__").mkdir(parents=True)
    (tmp_path / "app/new").mkdir()
    (tmp_path / "app/__init__.py").touch()
    (tmp_path / "app/new/__init__.py").write_text("LIMIT = 3")
    (tmp_path / "app/new/leaf.py").write_text("class Thing: ...")
    subprocess.run([sys.executable, "-W", "error", "-c", MOVES], cwd=tmp_path, check=True, timeout=30)

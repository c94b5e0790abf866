"""`python -m tests.planted [BUG...]`: plants each bug of `bugs.toml`, and requires a test of `tox` to fail.

The bugs are planted in a temporary copy of the source. The named tests must first pass there unchanged.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.planted.bugs import BUGS, Bug

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 1800
OPTIONS = (
    "-qx",
    "--tb=line",
    "--color=no",
    "--hypothesis-profile=unshrunk",
    "-m",
    "not nightly and not slow",
)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.planted", description=__doc__)
    parser.add_argument("bugs", nargs="*", metavar="BUG", help=f"{', '.join(BUGS)}; all if none is named")
    names = parser.parse_args().bugs or BUGS
    if unknown := set(names) - BUGS.keys():
        parser.error(f"there is no bug {', '.join(sorted(unknown))}")
    bugs = {name: BUGS[name] for name in names}
    if outdated := [name for name, bug in bugs.items() if not bug.applies(ROOT)]:
        sys.exit(f"these patches no longer apply; update them in bugs.toml: {', '.join(outdated)}")
    with tempfile.TemporaryDirectory(prefix="raftos-planted-") as folder:
        root, caught = copy_source(Path(folder)), 0
        unchanged = run_tests(root, sorted({test for bug in bugs.values() for test in bug.tests}))
        if unchanged.returncode:
            sys.exit(f"{unchanged.stdout}{unchanged.stderr}the tests fail without a planted bug")
        for name, bug in bugs.items():
            test = failing_test(root, bug)
            print(f"{name}: caught by {test}" if test else f"{name}: NOT CAUGHT ({bug.rule})", flush=True)
            caught += test is not None
    print(f"{caught} of {len(bugs)} planted bugs were caught")
    return 0 if caught == len(bugs) else 1


def copy_source(root: Path) -> Path:
    for name in ("raftos", "cli", "deploy", "tests"):
        shutil.copytree(ROOT / name, root / name)
    shutil.copy(ROOT / "pyproject.toml", root)
    return root


def failing_test(root: Path, bug: Bug) -> str | None:
    """Return the first test that fails with the bug. An error in an import or a fixture does not count."""
    file = root / bug.file
    source = file.read_text()
    _rewrite(file, source.replace(bug.old, bug.new))
    try:
        done = run_tests(root, bug.tests)
    finally:
        _rewrite(file, source)
    failed = re.search(r"^FAILED (.+)", done.stdout, re.MULTILINE)
    return failed[1] if failed and done.returncode == pytest.ExitCode.TESTS_FAILED else None


def _rewrite(file: Path, source: str) -> None:
    file.write_text(source)
    # Python would reuse the bytecode of a file with the same size and the same second of modification.
    for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):
        cached.unlink()


def run_tests(root: Path, tests: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "pytest", *OPTIONS, *tests],
        cwd=root,
        env=os.environ | {"PYTHONPATH": f"{root}:{root}/cli", "PYTHONHASHSEED": "0", "COLUMNS": "250"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


if __name__ == "__main__":
    sys.exit(main())

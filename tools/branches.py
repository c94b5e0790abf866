"""Measures which branches of the source the tests reach, in all their processes.

    python -m tools.branches start           compile the source with probes
    python -m tools.branches report          print each feature's share of reached branches
    python -m tools.branches report FEATURE  list the branches that were not reached
    python -m tools.branches stop            delete the probes and the results

A tracer such as coverage.py saves its data when a process exits, and the fault tests kill their daemons. So
each probe sets one byte of a file that all processes map. The probes are only in the cached bytecode of this
checkout and this version of Python: containers, guests and installed wheels are not measured.

A branch is the body of a function, a loop, an `except` or a `case`, or either side of an `if` statement.
After a change to the source, `start` again. Branches whose first line is unchanged keep their results.
"""

from __future__ import annotations

import argparse
import ast
import json
import marshal
import shutil
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import MAGIC_NUMBER, cache_from_source, source_hash
from pathlib import Path

from tests.features import FEATURES, ROOT, feature_of, source_files

RESULTS = ROOT / "build/branches"
MAX_BRANCHES = 200_000
CHECKED_HASH_FLAGS = (0b11).to_bytes(4, "little")
"""The only kind of `.pyc` file that both Python and pytest accept."""

PROLOGUE = """
if not hasattr(__import__("sys"), "reached_branches"):
    try:
        with open({path!r}, "r+b") as __marks__:
            __import__("sys").reached_branches = __import__("mmap").mmap(__marks__.fileno(), 0)
    except OSError:  # A sandboxed process may be unable to open the file.
        __import__("sys").reached_branches = bytearray({size})
__marks__ = __import__("sys").reached_branches
"""


@dataclass(frozen=True)
class Branch:
    function: str
    statement: ast.stmt | ast.ExceptHandler | ast.pattern
    side: str
    body: list[ast.stmt]


def find_branches(node: ast.AST, function: str = "") -> Iterator[Branch]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        last = node.body[-1]
        if isinstance(last, ast.Expr) and isinstance(last.value, ast.Constant):
            return  # The declaration of a protocol's method or of an overload.
        function = node.name
        yield Branch(function, node, "called", node.body)
    elif function and isinstance(node, ast.If):
        yield Branch(function, node, "true", node.body)
        yield Branch(function, node, "false", node.orelse)
    elif function and isinstance(node, ast.For | ast.AsyncFor | ast.While | ast.ExceptHandler):
        yield Branch(function, node, "entered", node.body)
    elif isinstance(node, ast.match_case):
        yield Branch(function, node.pattern, "entered", node.body)
    for child in ast.iter_child_nodes(node):
        yield from find_branches(child, function)


def parse(path: Path) -> tuple[ast.Module, dict[str, Branch]]:
    """Return a module and its branches, under keys that do not depend on line numbers."""
    source = path.read_text()
    lines = source.split("\n")
    module = ast.parse(source)
    seen: Counter[str] = Counter()
    branches = {}
    for branch in find_branches(module):
        key = f"{path} {branch.function} {branch.side} {lines[branch.statement.lineno - 1].strip()}"
        seen[key] += 1
        branches[f"{key} {seen[key]}"] = branch
    return module, branches


def prepend(body: list[ast.stmt], code: str, line: int) -> None:
    """Insert code after the statements that must stay first: a docstring and `__future__` imports."""
    position = 0
    for statement in body:
        is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
        is_future = isinstance(statement, ast.ImportFrom) and statement.module == "__future__"
        if not is_docstring and not is_future:
            break
        position += 1
    body[position:position] = ast.increment_lineno(ast.parse(code), line - 1).body


def instrument(paths: list[Path], results: Path) -> None:
    marks = results / "marks"
    index = results / "slots.json"
    if not index.exists():
        results.mkdir(parents=True, exist_ok=True)
        marks.write_bytes(bytes(MAX_BRANCHES))
        marks.chmod(0o666)  # Some daemons run as other users.
        index.write_text("{}")
    slots = json.loads(index.read_text())
    for path in paths:
        module, branches = parse(path)
        for key, branch in branches.items():
            slot = slots.setdefault(key, len(slots))
            prepend(branch.body, f"__marks__[{slot}] = 1", branch.statement.lineno)
        prepend(module.body, PROLOGUE.format(path=str(marks), size=MAX_BRANCHES), line=1)
        write_bytecode(path, module)
    index.write_text(json.dumps(slots))


def bytecode_files(path: Path) -> list[Path]:
    """Python's cache and pytest's. pytest compiles the package itself, because it contains a plugin."""
    cached = Path(cache_from_source(str(path)))
    return [cached, cached.with_stem(f"{cached.stem}-pytest-{version('pytest')}")]


def write_bytecode(path: Path, module: ast.Module) -> None:
    """Write `.pyc` files (PEP 552) that are valid until the source changes."""
    header = MAGIC_NUMBER + CHECKED_HASH_FLAGS + source_hash(path.read_bytes())
    code = marshal.dumps(compile(module, path, "exec", dont_inherit=True))
    for cached in bytecode_files(path):
        cached.parent.mkdir(exist_ok=True)
        temporary = cached.with_suffix(".tmp")
        temporary.write_bytes(header + code)
        temporary.replace(cached)


def read_results(paths: list[Path], results: Path) -> Iterator[tuple[Path, Branch, bool]]:
    """Yield each branch, and whether any process reached it."""
    marks = (results / "marks").read_bytes()
    slots = json.loads((results / "slots.json").read_text())
    for path in paths:
        _, branches = parse(path)
        for key, branch in branches.items():
            yield path, branch, key in slots and bool(marks[slots[key]])


def modules_of(features: list[str]) -> list[Path]:
    return [ROOT / file for file in source_files() if file.endswith(".py") and feature_of(file) in features]


def print_shares() -> None:
    counts: dict[str, Counter[bool]] = {"the core": Counter(), "the add-ons": Counter()}
    for name, feature in FEATURES.items():
        counts[name] = Counter(is_reached for _, _, is_reached in read_results(modules_of([name]), RESULTS))
        counts["the core" if feature.core else "the add-ons"] += counts[name]
    for name, count in counts.items():
        if count:
            print(f"{name:<14}{count[True] / count.total():7.1%} of {count.total()}")


def print_unreached(features: list[str]) -> None:
    for path, branch, is_reached in read_results(modules_of(features), RESULTS):
        if not is_reached:
            line = branch.statement.lineno
            text = path.read_text().split("\n")[line - 1].strip()
            print(f"{path.relative_to(ROOT)}:{line}: never {branch.side}: {text}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("action", choices=["start", "report", "stop"])
    parser.add_argument("features", nargs="*", metavar="FEATURE", help="a name in tests/features.toml")
    arguments = parser.parse_args()
    if unknown := set(arguments.features) - FEATURES.keys():
        parser.error(f"there is no feature {', '.join(sorted(unknown))}")
    if arguments.action == "start":
        instrument(modules_of(list(FEATURES)), RESULTS)
    elif not RESULTS.exists():
        parser.error("no measurement was started")
    elif arguments.action == "stop":
        for path in modules_of(list(FEATURES)):
            for cached in bytecode_files(path):
                cached.unlink(missing_ok=True)
        shutil.rmtree(RESULTS)
    elif arguments.features:
        print_unreached(arguments.features)
    else:
        print_shares()


if __name__ == "__main__":
    main()

"""Checks the architecture rules of the source tree, mostly from its syntax trees.

Imports follow the layering, deterministic code uses no clock, only one file imports PySyncObj, and functions
stay short.
"""

from __future__ import annotations

import ast
import importlib.util
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from raftos.common import limits
from raftos.launcher import main as launcher
from raftos.state.domains.tasks.spec import ORDER_VARIABLE
from tests.architecture.layers import (
    ADD_ON_EXCEPTIONS,
    ENGINE_PACKAGES,
    MAY_IMPORT,
    OWN_LOOPS,
    READ_BY_TEXT,
    SHARED,
    WIRING,
)
from tests.features import FEATURES, feature_of

ROOT = Path(__file__).parents[2]
SOURCES = {"raftos": ROOT / "raftos", "raftos_cli": ROOT / "cli" / "raftos_cli"}
DOMAINS = ROOT / "raftos" / "state" / "domains"
ENGINE = ROOT / "raftos" / "consensus" / "raft" / "engine.py"

LONGEST_FUNCTION_LINES = 70
MAYBE_LONG_FUNCTION = re.compile(
    rf"^( *)(?:async )?def .*\n(?:(?!\1?(?:async def|def|class) ).*\n){{{LONGEST_FUNCTION_LINES}}}",
    re.MULTILINE,
)
"""A `def` that no other definition follows soon. Only such files are parsed, because parsing all is slow."""

# The allowed module names in a domain. A module may import only those listed before it.
DOMAIN_FILES = (
    "blocks", "job_types", "job_commands", "spec", "conditions", "waits", "causes", "cause_rows",
    "instance", "settings",
    "list_types", "flow_types", "attribute_types", "bucket_types", "chunk_types",
    "default_types", "event_types", "output_types", "reference_types", "restore_types",
    "origin_types", "pipeline_types", "result_types", "origins",
    "bundle_types", "copy_types", "multipart_types", "grants", "limit_types", "policy_types", "purge_types",
    "types",
    "disks", "removal", "user_types", "rotation_types", "team_types", "memberships",
    "stages", "rows", "principals", "records", "tree", "bucket_retention", "names", "policies", "limits",
    "creators", "sign_ins", "activity", "rotation", "former_tokens", "users",
    "tokens", "teams", "named_folders", "team_tokens", "team_work",
    "chunk_sizes", "contents", "checksums", "history", "charges", "subfolders", "gaps", "moves",
    "move_queries", "past", "retention", "trash_copy", "empty_folders", "seals", "edited_mentions",
    "unreachable", "purge_queue", "purge", "metering", "admission", "occupants", "restore_queries",
    "lifecycle", "repeats", "defaults", "backups", "status", "locks", "naming", "drivers", "parts",
    "isolation", "owners", "groups", "losses",
    "former_names", "departed", "drains", "failure_reports", "notice_text",
    "notices", "references",
    "replication", "pipeline_rows", "claims", "results", "pipeline_expiry",
    "watches", "runs", "outputs", "apply", "attributes", "steps", "contracts",
    "drop", "apply_multipart", "apply_restores", "retry", "preemption", "eviction", "expiry",
    "batch_writer", "apply_bundles", "apply_copies", "apply_placement", "current",
    "texts", "matching", "indexing", "queries", "unread",
    "lost", "assign_new", "walk", "tree_copy", "summaries", "buckets", "origin_queries", "pipeline_queries",
    "result_queries",
    "domain",
)  # fmt: skip

# The domains that each domain may use, where one command has to check or change both atomically.
DOMAIN_USES = {
    "access": {"files"},
    "agents": {"access"},
    "inodes": {"files", "kv"},
    "ledger": {"access"},
    "members": {"authority"},
    "usage": {"access", "ledger", "tasks"},
    "tasks": {"access", "agents", "chat", "files"},
    "sessions": {"access", "agents", "tasks"},
    "services": {"access", "agents", "secrets", "tasks", "volumes"},
    "volumes": {"access", "agents"},
    "transfers": {"access", "agents", "files", "services", "tasks", "volumes"},
    "triggers": {"access", "services", "tasks"},
}

# The modules of `raftos.state` that clients may load: type definitions, but no apply logic.
LOADED_BY_CLIENTS = {"command", "compat", "domains", "features", "limits", "search_query", "tally"}

# The state must be a function of the log alone. STATE_EXCEPTIONS lists each exception and its reason.
NOT_DETERMINISTIC = {
    "asyncio", "aiohttp", "datetime", "http", "psutil", "random", "secrets", "select", "socket",
    "subprocess", "tempfile", "time", "urllib",
}  # fmt: skip
NOT_DETERMINISTIC_CALLS = {
    "hash", "id", "os.environ", "os.getenv", "os.getpid", "os.urandom", "uuid.uuid1", "uuid.uuid4",
}  # fmt: skip
STATE_EXCEPTIONS = {
    ("command.py", "os.urandom"): "a client or an edge mints a request id before the command enters the log",
    ("matching.py", "time"): "the clock decides whether a search waits for the index, and never a result",
    ("short_reader.py", "time"): "the clock decides which thread answers a query, and never a result",
}

# The Raft core does no I/O and never blocks. Its random generator is passed in.
PURE_CONSENSUS = sorted((ROOT / "raftos" / "consensus" / "raft").glob("*.py"))
PURE_EXCEPTIONS = {"random.Random"}
IMPURE = NOT_DETERMINISTIC | {"os", "threading", "concurrent", "pathlib", "sqlite3", "uvloop"}


@cache
def source_files() -> list[Path]:
    return sorted(file for folder in SOURCES.values() for file in folder.rglob("*.py"))


def all_files() -> list[Path]:
    return source_files() + sorted(
        file for folder in ("tests", "bench", "tools") for file in (ROOT / folder).rglob("*.py")
    )


@cache
def tree_of(file: Path) -> ast.Module:
    return ast.parse(file.read_text(encoding="utf-8"), str(file))


@cache
def nodes_of(file: Path) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(tree_of(file)))


@cache
def statements_of(file: Path) -> list[ast.AST]:
    """Every statement at any depth. Skipping expressions makes this much faster than `nodes_of`."""
    found = [tree_of(file)]
    for node in found:
        for block in ("body", "orelse", "finalbody", "handlers", "cases"):
            found.extend(getattr(node, block, ()))
    return found


@cache
def short(file: Path) -> str:
    return str(file.relative_to(ROOT))


def imports(file: Path) -> Iterator[tuple[int, str]]:
    """Every imported module with its line; `from a import b` counts as `a` and as `a.b`."""
    for node in statements_of(file):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, name.name) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{short(file)}:{node.lineno} imports relatively; write the full name"
            if node.module != "raftos":
                yield node.lineno, node.module or ""
            yield from ((node.lineno, f"{node.module}.{name.name}") for name in node.names)


def taken_names(file: Path) -> Iterator[tuple[int, str]]:
    """Yield each imported name with its line; `from a import b` yields only `a.b`."""
    for node in statements_of(file):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, name.name) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{name.name}") for name in node.names)


@cache
def part_of(module: str) -> str | None:
    """Return the innermost part in MAY_IMPORT that contains `module`; None if it is not raftos code."""
    names = module.split(".")
    if names[0] == "raftos_cli":
        return "cli"
    if names[0] != "raftos":
        return None
    if names[1:2] == ["__main__"]:
        return "node"
    candidates = (".".join(names[1:end]) for end in (4, 3, 2))
    return next((each for each in candidates if each in MAY_IMPORT), "package")


@cache
def part_of_file(file: Path) -> str:
    root = ROOT if file.is_relative_to(SOURCES["raftos"]) else SOURCES["raftos_cli"].parent
    part = part_of(".".join(file.relative_to(root).with_suffix("").parts))
    assert part is not None
    return part


def is_allowed(importer: str, module: str) -> bool:
    part = part_of(module)
    if part in {None, importer, *SHARED} or part.partition(".")[0] in MAY_IMPORT[importer]:
        return True
    inner = ".".join(module.split(".")[1 : 4 if module.startswith("raftos.member.") else 3])
    return part in MAY_IMPORT[importer] or any(
        inner == allowed or inner.startswith(f"{allowed}.") or allowed.startswith(f"{inner}.")
        for allowed in MAY_IMPORT[importer]
    )


def test_imports_point_only_downwards() -> None:
    """No part imports a higher layer or an unlisted sibling."""
    wrong = [
        f"{short(file)}:{line} ({part_of_file(file)}) imports {module}"
        for file in source_files()
        for line, module in imports(file)
        if not is_allowed(part_of_file(file), module)
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("importer", "module", "allowed"),
    [
        ("state", "raftos.consensus.base", False),
        ("client", "raftos.api.app", False),
        ("api", "raftos.client", False),
        ("control", "raftos.member.member", False),
        ("cli", "raftos.state.machine", False),
        ("cli", "raftos.state.command", True),
        ("cli", "raftos.state.domains.kv", True),
        ("consensus", "raftos.state.machine", True),
        ("state", "sqlite3", True),
    ],
)
def test_import_rule_allows_and_rejects_known_cases(importer: str, module: str, allowed: bool) -> None:
    assert is_allowed(importer, module) is allowed


def test_engine_reaches_add_ons_only_through_the_wiring_tables() -> None:
    """An exception that is no longer needed fails too."""
    found = {
        (path.removeprefix("raftos/"), feature)
        for path in map(short, source_files())
        if path.startswith(ENGINE_PACKAGES) and path not in WIRING and FEATURES[feature_of(path)].core
        for _, name in taken_names(ROOT / path)
        if (feature := feature_of(name.replace(".", "/"))) and not FEATURES[feature].core
    }
    assert found == ADD_ON_EXCEPTIONS.keys()


def is_endless(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.While)
        and isinstance(node.test, ast.Constant)
        and not any(isinstance(each, ast.Return | ast.Break | ast.Yield) for each in ast.walk(node))
    )


def test_endless_loops_of_a_daemon_are_listed() -> None:
    """An exception would silently end a bare loop, so periodic work belongs in `Jobs.every`."""
    daemon = (
        *ENGINE_PACKAGES,
        *(
            f"raftos/{name}/"
            for name in ("node", "files", "chunks", "agent", "api", "gateways", "probes", "security")
        ),
    )
    found = {
        f"{short(file).removeprefix('raftos/')}:{function.name}"
        for file in source_files()
        if short(file).startswith(daemon) and any(map(is_endless, statements_of(file)))
        for function in functions(file)
        if isinstance(function, ast.AsyncFunctionDef) and any(map(is_endless, ast.walk(function)))
    }
    assert found == OWN_LOOPS.keys()


def test_no_import_cycles() -> None:
    """Imports for type checking and imports inside functions count too."""
    modules = {
        ".".join(file.relative_to(folder.parent).with_suffix("").parts): file
        for folder in SOURCES.values()
        for file in folder.rglob("*.py")
    }
    graph = {name: {each for _, each in imports(file)} & modules.keys() for name, file in modules.items()}
    assert len(list(TopologicalSorter(graph).static_order())) == len(modules)


def test_domains_use_only_the_listed_domains() -> None:
    wrong = [
        f"{short(file)}:{line} imports {module}"
        for file in sorted(DOMAINS.rglob("*.py"))
        if file != DOMAINS / "table.py"
        for line, module in imports(file)
        if module.split(".")[:3] == ["raftos", "state", "domains"]
        and "".join(module.split(".")[3:4]) not in {file.parent.name, *DOMAIN_USES.get(file.parent.name, ())}
    ]
    assert not wrong, "\n".join(wrong)


def test_domain_modules_import_in_a_fixed_order() -> None:
    """Each module imports only those before it in DOMAIN_FILES, so all domains share one layout."""
    wrong = []
    for file in sorted(DOMAINS.glob("*/*.py")):
        if file.name == "__init__.py":
            continue
        assert file.stem in DOMAIN_FILES, f"give {short(file)} its place in DOMAIN_FILES"
        above = DOMAIN_FILES[: DOMAIN_FILES.index(file.stem)]
        folder = f"raftos.state.domains.{file.parent.name}"
        wrong += [
            f"{short(file)}:{line} imports {module}"
            for line, module in imports(file)
            if module.startswith(f"{folder}.")
            and not module.startswith(tuple(f"{folder}.{name}" for name in above))
        ]
    assert not wrong, "\n".join(wrong)


def test_clients_load_only_type_definitions() -> None:
    """The SDK and CLI need no SQL or apply functions, and loading them would slow startup."""
    modules = [
        ".".join(file.relative_to(ROOT).with_suffix("").parts)
        for file in (ROOT / "raftos" / "client").rglob("*.py")
    ]
    look = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", look], capture_output=True, text=True, check=True)
    loaded = done.stdout.split()
    state = [module.split(".")[2:] for module in loaded if module.startswith("raftos.state.")]
    wrong = [
        f"{short(file)}:{line} imports {module}"
        for folder in ("raftos/client", "raftos/rpc", "cli")
        for file in (ROOT / folder).rglob("*.py")
        for line, module in taken_names(file)
        if re.match(r"raftos\.state\.domains\.(table|\w+\.(apply|queries|domain))\b", module)
    ]
    assert not wrong, "\n".join(wrong)
    assert {names[0] for names in state} <= LOADED_BY_CLIENTS
    assert {names[2] for names in state if len(names) > 2} <= {
        "blocks",
        "bucket_types",
        "team_types",
        "causes",
        "job_commands",
        "job_types",
        "conditions",
        "event_types",
        "instance",
        "settings",
        "grants",
        "limit_types",
        "default_types",
        "list_types",
        "flow_types",
        "policy_types",
        "user_types",
        "rotation_types",
        "types",
        "spec",
        "attribute_types",
        "chunk_types",
        "bundle_types",
        "copy_types",
        "multipart_types",
        "origin_types",
        "output_types",
        "pipeline_types",
        "purge_types",
        "reference_types",
        "removal",
        "restore_types",
    }
    assert "sqlite3" not in loaded


def test_every_file_belongs_to_a_part() -> None:
    """A new package must be added to MAY_IMPORT."""
    known = {*MAY_IMPORT, "__main__", "__init__"}
    unknown = [
        short(file) for file in SOURCES["raftos"].rglob("*.py")
        if file.relative_to(SOURCES["raftos"]).parts[0].removesuffix(".py") not in known
    ]  # fmt: skip
    assert not unknown, f"add these to MAY_IMPORT: {unknown}"


def functions(file: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in statements_of(file):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def length_lines(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    assert node.end_lineno is not None
    return node.end_lineno - node.lineno + 1


def test_functions_are_short() -> None:
    long = [
        f"{short(file)}:{node.lineno} {node.name} has {length_lines(node)} lines"
        for file in all_files()
        if MAYBE_LONG_FUNCTION.search(file.read_text(encoding="utf-8"))
        for node in functions(file)
        if length_lines(node) > LONGEST_FUNCTION_LINES
    ]
    assert not long, "\n".join(long)


def test_no_error_is_raised_in_an_except_star_clause() -> None:
    """Python before 3.11.4, as in Debian 12, wraps it in a group, so no handler for its class catches it."""
    raised = [
        f"{short(file)}:{node.lineno}"
        for file in all_files()
        if "except*" in (source := file.read_text())
        for statement in ast.walk(ast.parse(source))
        if isinstance(statement, ast.TryStar)
        for handler in statement.handlers
        for node in ast.walk(handler)
        if isinstance(node, ast.Raise) and node.exc
    ]
    assert raised == []


def dotted(node: ast.expr) -> str:
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return f"{dotted(node.value)}.{node.attr}"
    return ""


def used_names(file: Path) -> Iterator[tuple[int, str]]:
    """Every call of a plain name and every dotted name, with its line."""
    for node in nodes_of(file):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            yield node.lineno, node.func.id
        elif isinstance(node, ast.Attribute):
            yield node.lineno, dotted(node)


def test_state_reads_no_clock_no_randomness_no_environment_and_no_network() -> None:
    """Members that apply the same entries must reach the same state on any host."""
    wrong = []
    for file in sorted((ROOT / "raftos" / "state").rglob("*.py")):
        found = [(line, name) for line, name in imports(file) if name.split(".")[0] in NOT_DETERMINISTIC]
        found += [(line, name) for line, name in used_names(file) if name in NOT_DETERMINISTIC_CALLS]
        wrong += [
            f"{short(file)}:{line} {name}"
            for line, name in found
            if (file.name, name) not in STATE_EXCEPTIONS
        ]
    assert not wrong, "\n".join(wrong)


def test_a_request_id_is_the_only_randomness_in_state() -> None:
    """os.urandom appears once, inside new_request_id."""
    tree = tree_of(ROOT / "raftos" / "state" / "command.py")
    users = {
        function.name
        for function in functions(ROOT / "raftos" / "state" / "command.py")
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and dotted(node) == "os.urandom"
    }
    total = sum(isinstance(node, ast.Attribute) and dotted(node) == "os.urandom" for node in ast.walk(tree))
    assert users == {"new_request_id"}
    assert total == 1


@pytest.mark.parametrize("file", PURE_CONSENSUS, ids=lambda file: file.stem)
def test_raft_core_has_no_io_or_async_code(file: Path) -> None:
    """The Raft core must run unchanged on the simulation's virtual time."""
    impure = [
        f"{line} {taken}"
        for line, taken in taken_names(file)
        if taken.split(".")[0] in IMPURE and taken not in PURE_EXCEPTIONS
    ]
    waiting = [
        node.lineno
        for node in nodes_of(file)
        if isinstance(node, ast.AsyncFunctionDef | ast.Await | ast.AsyncFor | ast.AsyncWith)
    ]
    assert not impure, impure
    assert not waiting, waiting


def test_the_supervisor_needs_the_standard_library_alone() -> None:
    """The supervisor starts without site-packages, and shares only four modules with the daemon."""
    agent = ROOT / "raftos" / "agent"
    wrong = [
        f"{short(file)}:{line} imports {module}"
        for file in (
            *sorted((agent / "supervisor").glob("*.py")),
            agent / "output.py",
            agent.parent / "levels.py",
            agent.parent / "common" / "system.py",
            agent.parent / "common" / "limits.py",
        )
        for line, module in imports(file)
        if module.split(".")[0] not in sys.stdlib_module_names
        and not module.startswith(
            (
                "raftos.agent.supervisor",
                "raftos.agent.output",
                "raftos.levels",
                "raftos.common.system",
                "raftos.common.limits",
            )
        )
    ]
    assert not wrong, "\n".join(wrong)


def test_the_launcher_needs_the_standard_library_alone() -> None:
    used = {name for file in (ROOT / "raftos" / "launcher").glob("*.py") for _, name in imports(file)}
    assert {name.partition(".")[0] for name in used} - sys.stdlib_module_names == {"raftos"}


def test_the_launcher_has_the_shared_result_limit() -> None:
    assert launcher.MAX_RESULT_BYTES == limits.MAX_RESULT_BYTES


def test_the_launcher_and_the_state_have_one_name_for_the_order_of_inputs() -> None:
    assert launcher.layout.ORDER_VARIABLE == ORDER_VARIABLE


def test_only_the_engine_imports_pysyncobj() -> None:
    """PySyncObj could be replaced by changing one file."""
    users = {
        file for file in source_files() for _, name in imports(file) if name.split(".")[0] == "pysyncobj"
    }
    assert users == {ENGINE}


def test_nothing_imports_pickle() -> None:
    """Bytes from a disk or a network are never unpickled."""
    forbidden = {"pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve"}
    users = [
        short(file) for file in all_files() for _, name in imports(file) if name.split(".")[0] in forbidden
    ]
    of_users_pickles = {f"tests/unit/client/test_{each}.py" for each in ("arguments", "file_modes", "fsspec")}
    of_users_pickles.add("tests/jobs/resuming/pickles.py")
    writes_bytecode = "tools/branches.py"
    assert set(users) == {*of_users_pickles, writes_bytecode}


def declared(constant: str) -> set[str]:
    """Read a tuple of names from engine.py, without importing the module."""
    for node in tree_of(ENGINE).body:
        if isinstance(node, ast.Assign) and dotted(node.targets[0]) == constant:
            return set(ast.literal_eval(node.value))
    raise AssertionError(f"engine.py declares no {constant}")


def pysyncobj_source() -> str:
    spec = importlib.util.find_spec("pysyncobj.syncobj")
    assert spec is not None
    assert spec.origin is not None
    return Path(spec.origin).read_text(encoding="utf-8")


@pytest.mark.parametrize("constant", ["PRIVATE_NAMES", "MODULE_NAMES"])
def test_declared_pysyncobj_internals_exist(constant: str) -> None:
    """A PySyncObj upgrade that renames an internal fails here rather than in production."""
    source = pysyncobj_source()
    missing = [
        name
        for name in sorted(declared(constant))
        if not re.search(rf"(?<!\w){re.escape(name.removeprefix('_SyncObj'))}\b", source)
    ]
    assert not missing


def test_the_engine_uses_no_private_name_it_does_not_declare() -> None:
    """PRIVATE_NAMES lists exactly the mangled names that the engine uses."""
    used = {
        node.attr
        for node in ast.walk(tree_of(ENGINE))
        if isinstance(node, ast.Attribute) and node.attr.startswith("_SyncObj__")
    }
    by_text = re.findall(r"attr\([^)]*_SyncObj__", ENGINE.read_text(encoding="utf-8"))
    assert not by_text, "reach private names as attributes, so that this test sees them"
    assert used == {name for name in declared("PRIVATE_NAMES") if name.startswith("_SyncObj__")}


def is_error_text(node):
    if isinstance(node, ast.Attribute):
        return node.attr in {"message", "trouble"}
    is_str = isinstance(node, ast.Call) and getattr(node.func, "id", "") == "str"
    return is_str and ast.unparse(node) in {"str(error)", "str(failure)"}


def reads_error_text(node):
    if isinstance(node, ast.Compare):
        is_test_for_none = isinstance(node.ops[0], ast.Is | ast.IsNot)
        return not is_test_for_none and any(map(is_error_text, [node.left, *node.comparators]))
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        if node.func.attr in {"startswith", "endswith"}:
            return is_error_text(node.func.value)
        return node.func.attr in {"search", "match", "fullmatch"} and any(map(is_error_text, node.args))
    return False


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('"full" in str(error)', True),
        ("error.message == BUSY", True),
        ("error.message.startswith(LOST)", True),
        ("re.search(PATTERN, str(error))", True),
        ("report.trouble is None", False),
        ("error.code == 'busy'", False),
    ],
)
def test_matching_by_text_is_recognized(source, is_found):
    assert reads_error_text(ast.parse(source, mode="eval").body) == is_found


def test_only_the_listed_files_match_errors_by_text():
    found = {short(file) for file in source_files() if any(map(reads_error_text, nodes_of(file)))}
    assert found == set(READ_BY_TEXT)


def test_only_the_launcher_and_one_decoder_know_the_command_of_a_job():
    pattern = re.compile(r"raftos-job\b|RAFTOS_JOB_CLI")
    files = [*source_files(), *(ROOT / "raftos/api/web/page").rglob("*.js")]
    found = {str(file.relative_to(ROOT)) for file in files if pattern.search(file.read_text())}
    outside = {name for name in found if not name.startswith("raftos/launcher/")}
    assert outside == {"raftos/state/domains/tasks/job_commands.py"}

"""The table of PySyncObj findings is complete, and the fixes and tests that it names exist."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.repairs import CARES, REPAIRS, RULES, Repair, listing, numbered

TESTS = Path(__file__).parents[2]
FINDINGS = 28

each_repair = pytest.mark.parametrize("repair", REPAIRS, ids=lambda repair: str(repair.number))


def simulation(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.simulation", *arguments],
        cwd=TESTS.parent,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def functions(file: Path) -> set[str]:
    """Return the names of a file's functions, with methods as `Class::name`."""
    names = set()
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.ClassDef):
            names |= {f"{node.name}::{part.name}" for part in node.body if isinstance(part, ast.FunctionDef)}
    return names


def test_every_finding_is_listed_once_and_in_order() -> None:
    assert [repair.number for repair in REPAIRS] == list(range(1, FINDINGS + 1))


@each_repair
def test_named_rule_or_safeguard_exists(repair: Repair) -> None:
    assert repair.name is None or repair.name in {*RULES, *CARES}


@each_repair
def test_every_finding_names_existing_tests(repair: Repair) -> None:
    assert repair.tests
    for test in repair.tests:
        file, name = test.split("::", 1)
        assert name in functions(TESTS / file), test


def test_listing_includes_all_findings_rules_and_safeguards() -> None:
    listed = "\n".join(listing())
    assert all(f"{repair.number:>2}  {repair.wrong}" in listed for repair in REPAIRS)
    assert all(f" {name}" in listed for name in (*RULES, *CARES))


@pytest.mark.nightly
def test_without_option_disables_the_fix_for_a_finding() -> None:
    """A directed schedule reproduces PySyncObj finding 4 immediately."""
    run = simulation("--without", "4")
    assert run.returncode == 1, run.stderr
    assert "without durable_first: the directed schedule found" in run.stdout


@pytest.mark.nightly
def test_without_option_lists_tests_if_the_fix_cannot_be_disabled() -> None:
    run = simulation("--without", "11")
    assert run.returncode == 0, run.stderr
    assert "There is no rule or care to leave out" in run.stdout
    repair = numbered("11")
    assert repair
    assert all(f"tests/{test}" in run.stdout for test in repair.tests)


@pytest.mark.nightly
def test_without_option_rejects_an_unknown_finding() -> None:
    run = simulation("--without", str(FINDINGS + 1))
    assert run.returncode == 1
    assert "there is no repair or care '29'" in run.stderr

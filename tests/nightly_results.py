"""The verdicts of nightly parts, saved as each part ends, so that a run can be continued."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.features import ROOT

RESULTS_FILE = ROOT / "nightly-results.jsonl"


class Result(NamedTuple):
    part: str
    verdict: str
    commit: str
    duration_s: float


def current_commit() -> str:
    """Return the short hash of the checkout, with `-dirty` if it has uncommitted changes."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    described = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True)
    return described.stdout.strip() or "unknown"


def save(file: Path, result: Result) -> None:
    with file.open("a") as saved:
        saved.write(f"\n{json.dumps(result._asdict())}")  # The previous line may have been cut.


def load(file: Path) -> dict[str, Result]:
    """Return the latest result of each part."""
    results = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        with suppress(ValueError):
            result = Result(**json.loads(line))
            results[result.part] = result
    return results


def table(names: Iterable[str], results: Mapping[str, Result]) -> str:
    lines = [f"{'PART':<22}{'VERDICT':<12}{'COMMIT':<16}SECONDS"]
    for name in names:
        result = results.get(name)
        if result is None:
            lines.append(f"{name:<22}not run")
        else:
            lines.append(f"{name:<22}{result.verdict:<12}{result.commit:<16}{result.duration_s:>7.0f}")
    return "\n".join(lines)

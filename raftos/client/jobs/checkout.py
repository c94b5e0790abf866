"""Reads the commit and history of a git checkout, without changing it. Blocks."""

from __future__ import annotations

from pathlib import Path

from raftos.client.jobs.tree import run_git
from raftos.errors import InvalidInput


def commit_of(root: Path) -> str:
    """Return the commit's id, with `-dirty` if files in `root` differ from it.

    Empty if there is no commit.
    """
    try:
        commit = run_git(root, "rev-parse", "--verify", "HEAD")
        changes = run_git(root, "status", "--porcelain", "-unormal", ".")
    except InvalidInput:
        return ""
    return f"{commit}-dirty" if changes else commit


def version_inputs(root: Path) -> tuple[str, bool]:
    """Return the references, and whether tracked files have changed. A version is derived from these."""
    references = run_git(root, "rev-parse", "HEAD", "--tags", "--symbolic-full-name", "HEAD", "--tags")
    return references, bool(run_git(root, "status", "--porcelain", "-uno"))


def share_history(root: Path, empty: Path) -> Path:
    """Clone `root`'s repository without files, but with its version. Returns `root`'s place in the clone."""
    top = run_git(root, "rev-parse", "--show-toplevel")
    run_git(empty, "clone", "--shared", "--no-checkout", top, ".")
    ignored = empty / ".git/ignored"
    run_git(empty, "config", "core.excludesFile", str(ignored))
    ignored.write_text("*")
    if not version_inputs(root)[1]:  # Otherwise the index stays empty, which counts as changed.
        run_git(empty, "read-tree", "HEAD")
        run_git(empty, "update-index", "--assume-unchanged", "--stdin", stdin=run_git(empty, "ls-files"))
    return empty / run_git(root, "rev-parse", "--show-prefix")

"""`python -m tests.s3 --suite FOLDER`: runs the ceph/s3-tests suite against a three-member cluster.

FOLDER is a checkout of the suite, whose `requirements.txt` must be installed. `tests.txt` lists the relevant
tests by group. It omits ACLs, policies, encryption, object locks, logging, websites, multiple users, and
the tests of tags, CORS, forms and lifecycle rules that need an unsupported feature.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit
from xml.etree import ElementTree as ET

TESTS = Path(__file__).with_name("tests.txt")
MODULE = "s3tests/functional/test_s3.py"
ALONE = {"test_list_buckets_paginated"}
"""Tests that must run alone, because they expect no other buckets to exist."""
SECTIONS = ("s3 main", "s3 alt", "s3 tenant", "iam", "iam root", "iam alt root")


def groups() -> dict[str, list[str]]:
    """The names of the tests, by group."""
    found: dict[str, list[str]] = {}
    for line in TESTS.read_text().splitlines():
        if line.startswith("# "):
            found[line[2:]] = []
        elif line:
            found[next(reversed(found))].append(line)
    return found


def settings(keys: dict[str, str]) -> str:
    """Return the suite's configuration file, in which all users share the same credentials."""
    address = urlsplit(keys["AWS_ENDPOINT_URL_S3"])
    lines = ["[DEFAULT]", f"host = {address.hostname}", f"port = {address.port}", "is_secure = False"]
    lines += ["[fixtures]", "bucket prefix = test-{random}-"]
    for section in SECTIONS:
        lines += [f"[{section}]", "display_name = admin", "user_id = admin", "email = admin@example.com"]
        lines += [
            f"access_key = {keys['AWS_ACCESS_KEY_ID']}",
            f"secret_key = {keys['AWS_SECRET_ACCESS_KEY']}",
        ]
        lines += ["tenant = admin"]
    return "\n".join(lines)


def run(suite: Path, names: list[str], folder: Path, workers: int) -> dict[str, str]:
    """Run the named tests on a new cluster. Maps each to its failure message, or "" if it passed."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= {"RAFTOS_HOME": str(folder / "home"), "S3TEST_CONF": str(folder / "s3tests.conf")}
    raftos = [str(Path(sys.executable).with_name("raftos"))]
    subprocess.run(
        [*raftos, "dev", "start", "--detach"], env=environment, check=True, stdout=subprocess.DEVNULL
    )
    try:
        keys = subprocess.run(
            [*raftos, "token", "show", "--s3", "-o", "json"], env=environment, check=True, capture_output=True
        )
        (folder / "s3tests.conf").write_text(settings(json.loads(keys.stdout)))
        outcomes: dict[str, str] = {}
        together = [name for name in names if name not in ALONE]
        for some, parallelism in ((together, workers), ([name for name in names if name in ALONE], 1)):
            report = folder / "report.xml"
            options = [
                "-q",
                "-p",
                "no:cacheprovider",
                "-W",
                "ignore",
                "--timeout",
                "600",
                f"--junitxml={report}",
            ]
            options += ["-n", str(parallelism)] if parallelism > 1 else []
            if selected := [f"{MODULE}::{name}" for name in some]:
                command = [sys.executable, "-m", "pytest", *options, *selected]
                subprocess.run(command, cwd=suite, env=environment, check=False)
                outcomes |= read(report)
    finally:
        subprocess.run([*raftos, "dev", "stop"], env=environment, check=True, stdout=subprocess.DEVNULL)
    return outcomes


def read(report: Path) -> dict[str, str]:
    """Parse a JUnit report into each test's failure message, or "" if it passed."""
    outcomes: dict[str, str] = {}
    for case in ET.parse(report).iter("testcase"):  # noqa: S314 - pytest wrote it
        failures = [each.get("message", "") for each in case if each.tag in {"failure", "error", "skipped"}]
        outcomes[case.get("name", "")] = failures[0].partition("\n")[0] if failures else ""
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.s3", description=__doc__)
    parser.add_argument("--suite", type=Path, required=True, help="a checkout of ceph/s3-tests")
    parser.add_argument("--only", default="", help="only tests whose names have this")
    parser.add_argument("--workers", type=int, default=1, help="tests at the same time")
    given = parser.parse_args()
    selected = {group: [name for name in names if given.only in name] for group, names in groups().items()}
    with tempfile.TemporaryDirectory() as folder:
        outcomes = run(
            given.suite, [name for names in selected.values() for name in names], Path(folder), given.workers
        )
    passed = 0
    for group, names in selected.items():
        failed = {name: outcomes.get(name, "it did not run") for name in names if outcomes.get(name, "?")}
        passed += len(names) - len(failed)
        if names:
            print(f"{group:12} {len(names) - len(failed):4} of {len(names)}")
        for name, reason in failed.items():
            print(f"    {name}: {reason[:150]}")
    print(f"{passed} of {sum(map(len, selected.values()))} passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())

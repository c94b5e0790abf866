"""Edits outside a class, in real programs on three members, through a killed leader and a restore."""

import os
import re
import shlex
import subprocess
import sys

import pytest

from raftos.testing import Cluster
from tests.cluster.replicated.faults import LIMIT_S
from tests.compat.releases import CURRENT
from tests.unit.replicated.shop import edited
from tools import console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

PROGRAM = """
import logging
import os
import sys

import raftos
import rates

FEE = 1
TAX = int(os.environ["TAX"])
log = logging.getLogger("till")


class Till(raftos.Replicated):
    cents: int = 0

    @raftos.command
    def sell(self, count: int) -> int:
        log.debug("selling %d", count)
        self.cents += count * rates.PRICE + FEE + TAX
        return self.cents

    @raftos.query
    def total(self) -> int:
        return self.cents


client = raftos.Client(timeout_s=60)  # It is never closed.
till = client.replicated.open("till", Till)
if sys.argv[1] == "snapshot":
    client.replicated.snapshot(till)
print(till.sell(1) if sys.argv[1] == "sell" else till.total())
"""
EDITS = {
    "the class's file": {"source": edited("FEE = 1", "FEE = 2", PROGRAM)},
    "an import": {"price": 1997},
    "the environment": {"tax": 5},
}
RENAMED_LOGGER = edited('getLogger("till")', 'getLogger("shop.till")', PROGRAM)


@pytest.fixture
def run(tmp_path):
    def run_program(action, source=PROGRAM, price=97, tax=1):
        (tmp_path / "till.py").write_text(source)
        (tmp_path / "rates.py").write_text(f"PRICE = {price}")
        return subprocess.run(
            [sys.executable, "-B", tmp_path / "till.py", action],
            env=os.environ | {"TAX": str(tax)}, capture_output=True, text=True, timeout=LIMIT_S, check=False,
        )  # fmt: skip

    return run_program


def raftos(*arguments):
    subprocess.run([CURRENT.bin / "raftos", *arguments], check=True, timeout=LIMIT_S)


def check_edits(run, cents):
    """Every edit is rejected without a call, and the program with a renamed logger then sells once."""
    for place, edit in EDITS.items():
        rejected = run("sell", **edit)
        assert "Diverged" in rejected.stderr, place
        assert rejected.returncode == 1
        assert not rejected.stdout
    accepted = run("sell", RENAMED_LOGGER)
    assert not accepted.stderr
    assert int(accepted.stdout) == cents + 99


def test_edits_are_rejected_through_a_killed_leader_and_a_restore(run, tmp_path, monkeypatch):
    with Cluster(3) as cluster:
        assert run("sell").stdout == "99\n"
        check_edits(run, 99)

        cluster.kill(cluster.leader())
        check_edits(run, 198)
        raftos("backup", "create", "--new-target", tmp_path / "backup")

    with console.temporary_home() as home:
        monkeypatch.setenv("RAFTOS_HOME", str(home))
        raftos("backup", "restore", tmp_path / "backup", "--detach")
        check_edits(run, 297)


def test_error_names_the_recovery_from_a_wrong_seal(run):
    with Cluster(1):
        assert run("sell", price=1997).stdout == "1999\n"
        command = re.search("`raftos (replicated rewind .*?)`", run("total").stderr)[1]
        raftos(*shlex.split(command.replace("RECORD", "0")), "--yes")
        assert run("snapshot").stdout == "99\n"
        assert run("total").stdout == "99\n"

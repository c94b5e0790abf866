"""Clients behind one address while no member has a quorum."""

import sys
import time
from pathlib import Path

import pytest

from tests.cluster.harness.hosts import RAFTOS
from tests.compat.releases import PREVIOUS, build
from tests.network.balanced.hosts import API, balanced_site, count, wait_for_rounds
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

PROGRAMS = Path(__file__).with_name("programs.py")
OUTAGE_S = 40
FILES = 300


def test_recipe_serves_stale_reads_and_a_sync_outlasts_the_outage(tmp_path):
    pythons = {"released": build(PREVIOUS, tmp_path / "release").bin / "python"}
    pythons["current"] = sys.executable
    write({str(tmp_path / "sent" / str(number)): f"{number}\n" * 5_000 for number in range(FILES)})
    aws = ("aws", "--endpoint-url", API, "s3", "sync", "--no-progress")
    with balanced_site(tmp_path) as site:
        site.prepare_s3()
        readers = [site.launch(name, python, PROGRAMS, "fallback", name) for name, python in pythons.items()]
        wait_for_rounds(readers, 1)
        sync = site.launch("sync", *aws, "sent", "s3://shared/")
        wait_until("the sync has begun", lambda: count(sync, "upload"), 60)
        with site.outage():
            ends_s = time.monotonic() + OUTAGE_S
            wait_for_rounds(readers, 3, "stale")
            output = site.output_of(RAFTOS, "kv", "get", "current", "--stale")
            assert any(line.startswith("on") for line in output.splitlines())  # A notice may come first.
            time.sleep(max(0, ends_s - time.monotonic()))
            assert count(sync, "upload") < FILES
        assert sync.wait(200) == 0, sync.output.read_text()
        for reader in readers:
            assert count(reader, "failed") == 0, reader.output.read_text()
        site.output_of(*aws, "s3://shared/", "received")
    assert read(tmp_path / "received") == read(tmp_path / "sent")


def test_sdk_falls_back_behind_a_balancer_that_refuses_connections(tmp_path):
    with balanced_site(tmp_path, fails_open=False) as site:
        quick = site.launch("quick", sys.executable, PROGRAMS, "fallback", "quick")
        site.variables["TIMEOUT_S"] = "50"  # Longer than the SDK keeps an idle connection.
        patient = site.launch("patient", sys.executable, PROGRAMS, "fallback", "patient")
        wait_for_rounds([quick, patient], 1)
        with site.outage():
            wait_for_rounds([quick], 4, "stale")
            newcomer = site.launch("newcomer", RAFTOS, "kv", "get", "quick", "--timeout", "2")
            assert newcomer.wait(60) == 5
            assert "load balancer" in newcomer.output.read_text()
            wait_until("the patient reader has fallen back", lambda: count(patient, "stale"), 120)
        site.wait_until_healthy()
        stale = count(quick, "stale")
        wait_for_rounds([quick], 6)
        assert count(quick, "stale") <= stale + 2
        for reader in (quick, patient):
            assert count(reader, "failed") == 0, reader.output.read_text()

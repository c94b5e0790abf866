"""Unmodified clients behind HAProxy, or at one DNS name, while each member in turn is cut off."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.harness.hosts import RAFTOS
from tests.compat.releases import PREVIOUS, build
from tests.network.balanced.hosts import CLIENTS, ETCD, PASSWORD, balanced_site, count, wait_for_rounds
from tests.network.sites import MEMBERS
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
PROGRAMS = HERE / "programs.py"
ROUNDS = 32
"""These take longer than the TTL of a lock or a lease."""


@pytest.fixture
def site(request, tmp_path):
    with balanced_site(tmp_path, fails_open=getattr(request, "param", True)) as made:
        yield made


def build_etcd_program(folder):
    program = folder / "etcd_program"
    variables = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
    subprocess.run(["go", "build", "-o", program, HERE / "etcd_program.go"], env=variables, check=True)
    return program


@pytest.mark.parametrize("site", [True, False], indirect=True, ids=["recipe", "readiness only"])
def test_programs_behind_haproxy_outlast_each_member(site, tmp_path):
    released_python = build(PREVIOUS, tmp_path / "release").bin / "python"
    etcd_program = build_etcd_program(tmp_path)
    site.prepare_s3()
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    site.launch("mounting", RAFTOS, "fs", "mount", "/shared", mounted)
    wait_until("it is mounted", mounted.is_mount, 60)
    # etcd's client drops a new lease unless it can log in again and renew it within 5 s. On a busy machine,
    # the other programs' imports would take the CPU that the password check needs.
    etcd = site.launch("etcd", etcd_program, ETCD, "app", PASSWORD, "key")
    wait_for_rounds([etcd], 2)
    retrying = [
        site.launch("sdk", sys.executable, PROGRAMS, "sdk", "current"),
        site.launch("released-sdk", released_python, PROGRAMS, "sdk", "released"),
        site.launch("boto3", sys.executable, PROGRAMS, "s3", "object"),
        site.launch("mount", sys.executable, PROGRAMS, "mount", mounted),
    ]
    wait_for_rounds([*retrying, etcd], 2)
    for name in MEMBERS:
        with site.cut_off(name):
            wait_for_rounds([*retrying, etcd], ROUNDS)
        site.wait_until_healthy()
    for program in retrying:
        assert count(program, "failed") == 0, program.output.read_text()
    # etcd's client repeats no write that may have been applied, as the one in flight at a cut.
    assert count(etcd, "failed") <= 2 * len(MEMBERS), etcd.output.read_text()


def test_name_works_while_its_first_address_is_silent_or_cut_off(site):
    for others in ([CLIENTS], MEMBERS):
        with site.cut_off("n1", others):
            site.put_at_name()

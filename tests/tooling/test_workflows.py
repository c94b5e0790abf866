"""Which nightly parts run on a push, on the schedule, and before a tag publishes."""

import pytest
import yaml

from tests import nightly
from tests.selection import PARTS, ROOT

MAIN_FAULT_PARTS = {"kills", "faults", "networks", "system"}


def jobs_of(workflow):
    return yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]


@pytest.fixture
def parts_of(capsys):
    def list_parts(job):
        assert job["uses"] == "./.github/workflows/parts.yml"
        selection = job.get("with", {}).get("selection", "")
        assert nightly.main([*selection.split(), "--list"]) == 0
        return {line.split()[0] for line in capsys.readouterr().out.splitlines()}

    return list_parts


def test_a_push_runs_the_main_fault_parts(parts_of):
    assert parts_of(jobs_of("faults")["faults"]) == MAIN_FAULT_PARTS


def test_the_schedule_runs_every_part(parts_of):
    assert parts_of(jobs_of("nightly")["all"]) == PARTS.keys()


def test_a_tag_publishes_only_after_the_gate(parts_of):
    jobs = jobs_of("release")
    assert {"test", "gate"} <= set(jobs["publish"]["needs"])
    assert "if" not in jobs["publish"]
    gate = parts_of(jobs["gate"])
    assert gate >= {*MAIN_FAULT_PARTS, "table", "compat", "upgrades", "programs", "maintenance", "helm"}
    assert gate >= {"kernels", "lifecycle"}
    assert sum(PARTS[name].duration_s for name in gate) <= 3.5 * 3600

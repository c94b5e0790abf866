"""Every background job completes real work, on daemons that are set up as the systemd recipe has them."""

import subprocess
import sys

import pytest

from tests.aging.clock import folder_with_clock
from tests.background import probes


@pytest.mark.slow
def test_every_job_in_the_source_has_a_probe():
    named = probes.named_in_source()
    assert len(named) > 50
    assert named <= probes.WORK.keys(), "add the job to probes.py, and give it work in work.py"
    assert [each for each in probes.WORK.values() if not hasattr(*probes.owner_of(each))] == []


@pytest.mark.root
@pytest.mark.timeout(1200)
def test_every_job_completes_work_without_a_failure():
    """The logs are checked when the directory is deleted."""
    with folder_with_clock() as (folder, environment):
        command = ["unshare", "--net", sys.executable, "-m", "tests.background.work", folder]
        exit_code = subprocess.run(command, env=environment, check=False).returncode
        for log in sorted(folder.glob("*.log")):
            print(log.name, *log.read_text().splitlines()[-30:], sep="\n")
        started = {each.name for each in folder.glob("started/*")}
        worked = {each.name for each in folder.glob("worked/*")}
    idle = sorted((started | probes.named_in_source()) - worked)
    assert not idle, f"these jobs completed no work: {idle}"
    assert exit_code == 0

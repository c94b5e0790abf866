"""Checkpoints that were stored as tar archives."""

from pathlib import Path

import pytest

from raftos import Client
from tests.compat.releases import CURRENT, build
from tests.trees import read, write

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400), pytest.mark.usefixtures("project")]

LAST_WITH_ARCHIVES = "dc82a79"
JOB = """
for directory in "$@"; do echo $RAFTOS_TASK_ATTEMPT >> "$(printenv $directory)/steps"; done
[ $RAFTOS_TASK_ATTEMPT = 1 ] && exit 1
cp $RAFTOS_CHECKPOINT/steps $RAFTOS_OUTPUT/saved
"""


@pytest.fixture
def home(tmp_path_factory, monkeypatch):
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    yield home
    CURRENT.cli("dev", "stop", home=home, check=False)


def test_stored_checkpoints_resume_unless_they_lack_outputs(tmp_path_factory, home):
    def submit(*options, directories):
        script = str(Path("job.sh").absolute())
        return old.cli("run", script, "--detach", *options, "--", *directories, home=home).strip()

    old = build(LAST_WITH_ARCHIVES, tmp_path_factory.mktemp("release"))
    old.cli("dev", "start", "--detach", home=home)
    write({"job.sh": JOB})
    both = ("RAFTOS_CHECKPOINT", "RAFTOS_OUTPUT")
    expected = {
        submit(directories=both[:1]): {"saved": "1\n2\n"},
        submit("--crash-safe", "--resume-outputs", directories=both): {"saved": "1\n2\n", "steps": "1\n2\n"},
        submit(directories=both): {"saved": "2\n", "steps": "2\n"},
    }
    for job in expected:
        assert old.run("raftos", "task", "wait", job, home=home, check=False).returncode == 1
    old.cli("dev", "stop", home=home)
    CURRENT.cli("dev", "start", "--detach", home=home)
    with Client(timeout_s=60) as client:
        for job, outputs in expected.items():
            client.tasks.retry(job)
            assert client.tasks.wait(job).state == "succeeded"
            client.jobs.fetch(job, job)
            assert read(job) == outputs

"""Jobs and checkpoints of the previous release, through a rolling upgrade."""

from pathlib import Path

import pytest

from raftos import Client
from tests.compat.releases import CURRENT, PREVIOUS, build
from tests.trees import read, write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400), pytest.mark.usefixtures("project")]

JOB = """
for directory in "$@"; do echo $RAFTOS_TASK_ATTEMPT >> "$(printenv $directory)/steps"; done
[ $RAFTOS_TASK_ATTEMPT = 1 ] && exit 1
cp $RAFTOS_CHECKPOINT/steps $RAFTOS_OUTPUT/saved
"""
NEW_JOB = "cd $RAFTOS_OUTPUT; cp n $RAFTOS_RESULT || { echo 7 > n; raftos-checkpoint; exit 1; }"


@pytest.fixture
def home(tmp_path_factory, monkeypatch):
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    yield home
    CURRENT.cli("dev", "stop", home=home, check=False)


def test_stored_checkpoints_resume_unless_they_lack_outputs_and_new_jobs_wait(tmp_path_factory, home):
    def submit(*options, directories):
        script = str(Path("job.sh").absolute())
        return old.cli("run", script, "--detach", *options, "--", *directories, home=home).strip()

    old = build(PREVIOUS, tmp_path_factory.mktemp("release"))
    old.cli("dev", "start", "--detach", home=home)
    write({"job.sh": JOB, "new.sh": NEW_JOB})
    both = ("RAFTOS_CHECKPOINT", "RAFTOS_OUTPUT")
    expected = {
        submit(directories=both[:1]): {"saved": "1\n2\n"},
        submit("--crash-safe", "--resume-outputs", directories=both): {"saved": "1\n2\n", "steps": "1\n2\n"},
        submit(directories=both): {"saved": "2\n", "steps": "2\n"},
    }
    with Client(timeout_s=60) as client:
        for job in expected:
            assert client.tasks.wait(job).exit_code == 1
            assert client.jobs.checkpoint(job).attempt == 1
        new = client.jobs.submit("new.sh", retries=1).id
        wait_until("the new job waits", lambda: "launcher_v6" in (client.tasks.show(new).waits_for or ""))
        CURRENT.cli("dev", "restart", 1, home=home)
        assert client.tasks.wait(new, timeout_s=120).result == 7
        for number in (2, 3):
            CURRENT.cli("dev", "restart", number, home=home)
        for job, outputs in expected.items():
            client.tasks.retry(job)
            assert client.tasks.wait(job).state == "succeeded"
            client.jobs.fetch(job, job)
            assert read(job) == outputs

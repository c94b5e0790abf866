"""A restricted user converts stored images with ImageMagick into a stored folder, and learns of failures."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftos.agent.teardown import stop_tasks
from raftos.errors import Denied
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT
from tests.deploy.tools import program
from tests.interpreter import needs_public_python
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [needs_root, pytest.mark.timeout(600), pytest.mark.usefixtures("project")]

STRICT = 'convert "png:$1" -resize 4x4 "$RAFTOS_OUTPUT/$(basename "$1")"\n'
FIXED = STRICT.replace("png:", "")
GRANTS = ("tasks", "files:/.jobs/{user}", "kv:.jobs/{user}/", "kv:.flows/{user}/", "trigger:thumbs")


class Team:
    """Three members, two isolated workers, and the restricted user ann."""

    def __init__(self, cluster, folder, stack):
        self.cluster = cluster
        self.folder = folder
        self.workers = {
            name: stack.enter_context(isolated_agent(cluster, self._directory(name), name))
            for name in ("w1", "w2")
        }
        self.admin = stack.enter_context(cluster.client(timeout_s=60))
        self.admin.chat.create("ops")
        self.grant("files:/thumbs", "chat:ops")
        created = cluster.cli("token", "create", "--name", "ann", "--role", "user", "--policy", "batch")
        self.token = created.stdout.split()[0]
        self.ann = stack.enter_context(client_of_token(cluster, self.token))

    def _directory(self, name):
        (self.folder / name).mkdir()
        return self.folder / name

    def grant(self, *more):
        self.admin.access.set_policy("batch", read=["files:/inbox"], write=[*GRANTS, *more])

    def raftos(self, *arguments):
        endpoints = ",".join(member.endpoint for member in self.cluster.members)
        env = os.environ | {
            "RAFTOS_TOKEN": self.token,
            "RAFTOS_ENDPOINTS": endpoints,
            "RAFTOS_HOME": str(self.folder / "ann"),
        }
        command = [CURRENT.bin / "raftos", *arguments]
        return subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=400)

    def store_images(self, count, broken):
        """The broken ones are JPEG files with the suffix of a PNG."""
        png, jpeg = (
            subprocess.check_output([program("convert", "imagemagick"), "-size", "16x16", "xc:red", form])
            for form in ("png:-", "jpg:-")
        )
        self.admin.files.put_many(
            [(f"/inbox/{number} $x's.png", jpeg if number in broken else png) for number in range(count)]
        )

    def results(self):
        return self.admin.files.du("/thumbs").files

    def notices(self, count):
        def read():
            return [each.text for each in self.admin.chat.history("ops")]

        wait_until(f"the room has {count} messages", lambda: len(read()) >= count, 60)
        return read()


@pytest.fixture
def team(tmp_path):
    with running_cluster(tmp_path / "cluster", 3) as cluster, ExitStack() as stack:
        cluster.start()
        cluster.wait_registered()
        made = Team(cluster, tmp_path, stack)
        made.admin.files.mkdir("/thumbs")
        yield made


BATCH = ("--each-file", "/inbox/*.png", "--output-to", "/thumbs", "--notify", "ops", "--cpu", "0.5")


def test_batch_outlasts_kills_and_reruns_only_its_failures(team):
    team.store_images(300, broken=range(5, 300, 27))
    write({"thumb.sh": STRICT})
    submitted = team.raftos("run", "thumb.sh", *BATCH, "--lost-after", "15s", "--detach", "--", "{}")
    assert submitted.returncode == 0, submitted.stderr
    job = submitted.stdout.strip()
    wait_until("the batch has begun", lambda: team.results() >= 20, 120)
    team.cluster.kill(team.cluster.leader())
    wait_until("the batch continues", lambda: team.results() >= 60, 120)
    team.workers["w2"].kill()
    stop_tasks(team.folder / "w2/data")
    assert team.ann.tasks.wait(job).states == {"succeeded": 289, "failed": 11}
    assert team.results() == 289
    [notice] = team.notices(1)
    assert "thumb.sh" in notice
    assert "11" in notice

    write({"thumb.sh": FIXED})
    rerun = team.raftos("run", "thumb.sh", *BATCH, "--reuse", "thumb.sh", "--", "{}")
    assert rerun.returncode == 0, rerun.stderr
    assert "289" in rerun.stderr
    assert "Stored in /thumbs;" in rerun.stderr
    assert len(list(team.ann.tasks.list(name="thumb.sh"))) == 311
    assert [each.version for each in team.admin.files.ls("/thumbs")] == [1] * 300
    assert len(team.notices(1)) == 1


@needs_public_python
def test_each_failing_night_posts_once_also_after_a_repair(team):
    team.store_images(3, broken=[1])
    write({"thumb.sh": STRICT})
    added = team.raftos(
        "trigger", "add", "thumbs", "--cron", "@yearly", "--script", "thumb.sh", *BATCH, "--", "{}"
    )
    assert added.returncode == 0, added.stderr
    for broken, state, count in (([1], "failed", 1), ([], "succeeded", 1), ([0, 2], "failed", 2)):
        team.store_images(3, broken)
        assert team.ann.tasks.wait(team.ann.triggers.fire("thumbs").id).state == state
        assert len(team.notices(count)) == count
    assert team.results() == 3


def test_folder_needs_the_owners_grant_and_gives_the_script_none(team):
    write(
        {
            "job.sh": 'cd "$RAFTOS_OUTPUT"; mkdir empty; echo true > tool; chmod +x tool\n',
            "late.sh": 'touch "$RAFTOS_OUTPUT/late"\n',
        }
    )
    with pytest.raises(Denied):
        team.ann.jobs.submit("job.sh", output_to="/inbox")
    assert team.ann.jobs.run("job.sh", output_to="raftos:///thumbs/").state == "succeeded"
    team.admin.files.get_tree("/thumbs", "fetched")
    assert os.access("fetched/tool", os.X_OK)
    assert Path("fetched/empty").is_dir()

    for name in team.workers:
        team.admin.machines.drain(name)
    late = team.ann.jobs.submit("late.sh", output_to="/thumbs").id
    team.grant()
    team.admin.machines.undrain("w1")
    assert "cannot store its outputs" in team.ann.tasks.wait(late).reason
    assert team.results() == 1
    assert team.ann.jobs.fetch(late, "kept") == [Path("kept/late")]

"""A team converts images with ImageMagick by one `--watch` trigger.

The tests are one story, and run in order.
"""

import hashlib
import os
import subprocess
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.cluster.harness.agents import client_of_token, needs_root
from tests.cluster.harness.team import team_cluster
from tests.compat.releases import CURRENT
from tests.deploy.tools import program
from tests.waiting import wait_until

pytestmark = [needs_root, pytest.mark.nightly, pytest.mark.timeout(900)]

SCRIPT = 'convert "png:$1" -resize "$2x$2" "$RAFTOS_OUTPUT/$(basename "$1")"\n'
WATCH = (
    *("trigger", "add", "lab--thumbs", "--watch", "--script", "thumb.sh", "--cpu", "0.5", "--notify", "lab"),
    *("--each-file", "/lab/inbox/*.png", "--output-to", "/lab/thumbs"),
)
IMAGES = 300
WAIT_S = 600


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lab")
    (folder / "thumb.sh").write_text(SCRIPT)
    png = subprocess.check_output([program("convert", "imagemagick"), "-size", "16x16", "xc:red", "png:-"])
    with ExitStack() as stack:
        cluster, _ = stack.enter_context(team_cluster(folder / "cluster"))
        admin = stack.enter_context(cluster.client())
        tokens = {}
        for name in ("amy", "bob"):
            admin.access.put_user(name, "user", password="correct horse battery")
            tokens[name] = admin.access.login(name, "correct horse battery").token
        admin.teams.create("lab", owners=["amy"])
        admin.teams.add("lab", "bob")

        def raftos(name, *arguments):
            env = os.environ | {
                "RAFTOS_TOKEN": tokens[name],
                "RAFTOS_ENDPOINTS": cluster.members[0].endpoint,
                "RAFTOS_HOME": str(folder / name),
            }
            command = [CURRENT.bin / "raftos", *arguments]
            done = subprocess.run(command, env=env, cwd=folder, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            return done.stdout

        amy = stack.enter_context(client_of_token(cluster, tokens["amy"]))
        amy.chat.create("lab")
        yield SimpleNamespace(amy=amy, raftos=raftos, png=png)


def conversions(lab):
    return len(list(lab.amy.tasks.list(kind="step")))


def settled(lab, count):
    """Wait until this many conversions have run and the trigger is idle, and return the trigger."""

    def idle_trigger():
        if conversions(lab) < count:
            return None
        trigger = lab.amy.triggers.show("lab--thumbs")
        return trigger if not trigger.queued and trigger.last.state in {"succeeded", "failed"} else None

    trigger = wait_until(f"{count} conversions have ended", idle_trigger, WAIT_S)
    assert conversions(lab) == count
    return trigger


def widths(lab):
    """A PNG file has its width in bytes 16 to 19."""
    names = [each.name for each in lab.amy.files.ls("/lab/thumbs")]
    return [int.from_bytes(lab.amy.files.cat(f"/lab/thumbs/{name}")[16:20]) for name in names]


def test_new_trigger_converts_the_files_that_exist(lab):
    lab.amy.files.put_many([(f"/lab/inbox/{number} $x's.png", lab.png) for number in range(IMAGES)])
    lab.raftos("amy", *WATCH, "--", "{}", "4")
    assert settled(lab, IMAGES).last.state == "succeeded"
    assert widths(lab) == [4] * IMAGES


def test_five_arrivals_run_five_tasks(lab):
    for number in range(4):
        lab.amy.files.put(f"/lab/inbox/new{number}.png", lab.png)
    lab.amy.files.put("/lab/elsewhere.png", lab.png)
    lab.amy.files.mv("/lab/elsewhere.png", "/lab/inbox/moved.png")
    settled(lab, IMAGES + 5)
    assert widths(lab) == [4] * (IMAGES + 5)


def test_new_size_runs_all(lab):
    lab.raftos("bob", *WATCH, "--replace", "--", "{}", "8")
    settled(lab, 2 * (IMAGES + 5))
    assert widths(lab) == [8] * (IMAGES + 5)


def test_bad_file_gives_one_notice_and_fails_the_trigger_until_it_is_repaired(lab):
    before = conversions(lab)
    lab.amy.files.put("/lab/inbox/bad.png", b"no image")
    settled(lab, before + 1)
    wait_until("the notice is posted", lambda: list(lab.amy.chat.history("lab")), 60)
    lab.amy.files.put("/lab/inbox/good.png", lab.png)
    assert settled(lab, before + 2).last.state == "failed"
    assert "failing" in lab.raftos("bob", "trigger", "ls")
    assert "bad.png" in lab.raftos("bob", "trigger", "logs", "lab--thumbs")

    lab.amy.files.put("/lab/inbox/bad.png", lab.png)
    settled(lab, before + 3)
    wait_until("the alarm ends", lambda: not lab.amy.triggers.show("lab--thumbs").failing, 60)
    [notice] = lab.amy.chat.history("lab")
    assert "bad.png" in notice.text


def test_colleague_finds_the_input_and_the_script_with_one_command(lab):
    shown = lab.raftos("bob", "fs", "stat", "/lab/thumbs/bad.png")
    assert "trigger lab--thumbs" in shown
    assert "/lab/inbox/bad.png (version 2)" in shown
    assert "./thumb.sh '{}' 8" in shown
    assert hashlib.sha256(SCRIPT.encode()).hexdigest() in shown
